package tombolo

import (
	"crypto/sha256"
	"encoding/binary"
	"math/rand/v2"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	pb "tombolo.example/tombolo/tombolov1"
)

// A node of release 0.6 remembers this many requests of one client number.
const requestsPerClient = 16384

// A generated number has the highest bit, the second of its generation, and a counter in the lowest bits.
const (
	firstGenerated = 1 << 63
	counterBits    = 24
	// The beginning of 2026. A number with an earlier time is one that a program has chosen at random.
	firstSecond = 1_767_225_600
)

// RequestID identifies a write. For ten minutes after its generation, a repeat with the same id returns the first
// result. A later repeat fails with [ErrRequestIDTooOld].
type RequestID struct {
	Client, Number uint64
	// InDoubt says that an earlier call may have applied the write, so the outcome of a refused repeat is [Unknown].
	// An [Error] sets it. Set it yourself for an id that a crashed program has stored.
	InDoubt bool
}

func (id RequestID) proto() *pb.RequestId {
	return &pb.RequestId{Client: id.Client, Number: id.Number}
}

type requestIDs struct {
	mutex sync.Mutex
	last  RequestID
	count uint64
}

// NewRequestID returns an unused id, for a program that stores it before it sends the write.
func (c *Client) NewRequestID() RequestID {
	ids := &c.ids
	ids.mutex.Lock()
	defer ids.mutex.Unlock()
	if ids.count%requestsPerClient == 0 {
		// HTTP takes a smaller number in Idempotency-Key for a text.
		ids.last.Client = rand.Uint64() | 1<<52
	}
	ids.count++
	ids.last.Number = max(ids.last.Number+1, firstGenerated|uint64(time.Now().Unix())<<counterBits)
	return ids.last
}

// refuseLateRepeat returns an error if the request's id was generated so long ago that its result may be gone.
func refuseLateRepeat(request proto.Message) *Error {
	write, hasID := request.(interface{ GetRequestId() *pb.RequestId })
	if !hasID || write.GetRequestId().GetNumber() < firstGenerated {
		return nil
	}
	generatedAt := int64((write.GetRequestId().Number - firstGenerated) >> counterBits)
	if generatedAt < firstSecond || time.Now().Unix() <= generatedAt+int64(maxTimeout.Seconds()) {
		return nil
	}
	err := refused(codes.FailedPrecondition, ErrRequestIDTooOld, "the request id is more than ten minutes old, so a repeat could "+
		"execute the write again; read the key instead, and give writes that are repeated so late an idempotency key, which lasts a day")
	err.Outcome = Unknown
	err.Metadata = map[string]string{"retry": "never"}
	return err
}

// requestIDFromText gives the same id as the clients in other languages.
func requestIDFromText(namespace string, key []byte, text string) RequestID {
	input := append(binary.BigEndian.AppendUint32(nil, uint32(len(namespace))), namespace...)
	input = append(binary.BigEndian.AppendUint32(input, uint32(len(key))), key...)
	hash := sha256.Sum256(append(input, text...))
	return RequestID{Client: max(1, binary.BigEndian.Uint64(hash[:])), Number: binary.BigEndian.Uint64(hash[8:]) >> 1}
}
