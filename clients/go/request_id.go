package tombolo

import (
	"crypto/sha256"
	"encoding/binary"
	"math/rand/v2"
	"sync"

	pb "tombolo.example/tombolo/tombolov1"
)

// A node of release 0.6 remembers this many requests of one client number.
const requestsPerClient = 16384

// RequestID identifies a write. For ten minutes, a repeat with the same id returns the first result.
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
}

// NewRequestID returns an unused id, for a program that stores it before it sends the write.
func (c *Client) NewRequestID() RequestID {
	ids := &c.ids
	ids.mutex.Lock()
	defer ids.mutex.Unlock()
	if ids.last.Number%requestsPerClient == 0 {
		// HTTP takes a smaller number in Idempotency-Key for a text.
		ids.last = RequestID{Client: rand.Uint64() | 1<<52}
	}
	ids.last.Number++
	return ids.last
}

// requestIDFromText gives the same id as the clients in other languages.
func requestIDFromText(namespace string, key []byte, text string) RequestID {
	input := append(binary.BigEndian.AppendUint32(nil, uint32(len(namespace))), namespace...)
	input = append(binary.BigEndian.AppendUint32(input, uint32(len(key))), key...)
	hash := sha256.Sum256(append(input, text...))
	return RequestID{Client: max(1, binary.BigEndian.Uint64(hash[:])), Number: binary.BigEndian.Uint64(hash[8:]) >> 1}
}
