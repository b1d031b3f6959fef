package tombolo

import (
	"context"
	"errors"
	"fmt"

	"google.golang.org/grpc/codes"

	pb "tombolo.example/tombolo/tombolov1"
)

// Entry is the state of a key.
type Entry struct {
	Key string
	// Versions are the live values, with their times and origins. There are several after a conflict under RuleSiblings.
	Versions []*pb.Version
	// Context identifies this state, also of an absent key, for [IfUnchanged] and [Replacing].
	Context []byte
	// Partial says that a set or map has more elements. [Namespace.Read] returns up to 64 MiB of them.
	Partial bool
	// IsPrefix says that a scan with a delimiter has cut the key, which stands for all keys that begin with it.
	IsPrefix bool

	merged *pb.Merged
	// Only another region may write the key, and may have a newer value.
	isOutsideHome bool
}

func newEntry(r *pb.KeyResult) Entry {
	return Entry{string(r.Key), r.Versions, r.Context, r.Partial, r.IsPrefix, r.Merged, r.GetOutsideHome()}
}

// Exists reports whether the key has a value.
func (e Entry) Exists() bool { return len(e.Versions) > 0 && !e.merged.GetDeleted() }

// Typed returns the value of any rule, such as a map or a flag. It fails with [ErrNotFound], or with [ErrSiblings] if
// there are several values that no merge function has merged.
func (e Entry) Typed() (*pb.Value, error) {
	switch {
	case !e.Exists():
		return nil, fmt.Errorf("%w: %q", ErrNotFound, e.Key)
	case e.merged != nil:
		return e.merged.Value, nil
	case len(e.Versions) > 1:
		return nil, fmt.Errorf("%w: %q", ErrSiblings, e.Key)
	case e.Versions[0].Value == nil:
		return nil, invalid("the key %q was read without its value", e.Key)
	}
	return e.Versions[0].Value, nil
}

func kindOf[Kind any](e Entry, name string) (*pb.Value, error) {
	value, err := e.Typed()
	if _, matches := value.GetKind().(Kind); err == nil && !matches {
		return nil, refused(codes.FailedPrecondition, ErrTypeMismatch, "the key %q does not hold %s", e.Key, name)
	}
	return value, err
}

// Bytes returns the bytes, or the text of a document. It fails like [Entry.Typed].
func (e Entry) Bytes() ([]byte, error) {
	value, err := kindOf[*pb.Value_Data](e, "bytes")
	return value.GetData(), err
}

// JSON decodes the value into target. It fails like [Entry.Typed]. In an any, a number is a float64, or a json.Number if
// a float64 would round it.
func (e Entry) JSON(target any) error {
	data, err := e.Bytes()
	return decode(e.Key, data, err, target)
}

func decode(key string, data []byte, err error, target any) error {
	if err != nil {
		return err
	}
	if err := unmarshalExactly(data, target); err != nil {
		return fmt.Errorf("tombolo: the value of the key %q: %w", key, err)
	}
	return nil
}

// Counter returns the sum of a counter, which is 0 if the key is absent. It fails if regions have together exceeded 64 bits.
func (e Entry) Counter() (int64, error) {
	value, err := kindOf[*pb.Value_Counter](e, "a counter")
	if errors.Is(err, ErrNotFound) {
		return 0, nil
	}
	if value.GetSaturated() {
		return 0, refused(codes.OutOfRange, "COUNTER_OVERFLOW", "the sum of the counter %q exceeds 64 bits", e.Key)
	}
	return value.GetCounter(), err
}

// Members returns the elements of a set in byte order, and none if the key is absent. It refuses a partial entry.
func (e Entry) Members() ([]string, error) {
	if e.Partial {
		return nil, invalid("the entry has only a part of the set %q; Namespace.Read returns more", e.Key)
	}
	value, err := kindOf[*pb.Value_Set](e, "a set")
	if errors.Is(err, ErrNotFound) {
		return nil, nil
	}
	var members []string
	for _, member := range value.GetSet().GetElements() {
		members = append(members, string(member))
	}
	return members, err
}

// Read returns the state of a key. An absent key is no error.
func (n *Namespace) Read(ctx context.Context, key string) (Entry, error) {
	request := &pb.GetRequest{Namespace: n.name, Key: []byte(key), Consistency: n.consistency.proto, AllElements: true}
	reply := &pb.GetResponse{}
	if err := n.call(ctx, pb.KvService_Get_FullMethodName, request, &request.SessionToken, reply); err != nil {
		return Entry{}, err.ofRead()
	}
	partial := len(reply.NextElementToken) > 0
	return Entry{key, reply.Versions, reply.Context, partial, false, reply.Merged, reply.GetOutsideHome()}, nil
}

// BatchGet returns the states of up to 128 keys, in their order.
func (n *Namespace) BatchGet(ctx context.Context, keys ...string) ([]Entry, error) {
	if len(keys) == 0 {
		return nil, nil
	}
	request := &pb.BatchGetRequest{Namespace: n.name, Keys: toBytes(keys), Consistency: n.consistency.proto}
	reply := &pb.BatchGetResponse{}
	if err := n.call(ctx, pb.KvService_BatchGet_FullMethodName, request, &request.SessionToken, reply); err != nil {
		return nil, err.ofRead()
	}
	entries := make([]Entry, len(reply.Results))
	for i, result := range reply.Results {
		entries[i] = newEntry(result)
	}
	return entries, nil
}

// Get returns the value of a key, or fails with [ErrNotFound].
func (n *Namespace) Get(ctx context.Context, key string) ([]byte, error) {
	entry, err := n.Read(ctx, key)
	if err != nil {
		return nil, err
	}
	return entry.Bytes()
}

// GetJSON decodes the value of a key into target, or fails with [ErrNotFound].
func (n *Namespace) GetJSON(ctx context.Context, key string, target any) error {
	data, err := n.Get(ctx, key)
	return decode(key, data, err, target)
}

// Counter returns the sum of a counter, which is 0 if the key is absent.
func (n *Namespace) Counter(ctx context.Context, key string) (int64, error) {
	entry, err := n.Read(ctx, key)
	if err != nil {
		return 0, err
	}
	return entry.Counter()
}

func toBytes(texts []string) [][]byte {
	all := make([][]byte, len(texts))
	for i, text := range texts {
		all[i] = []byte(text)
	}
	return all
}
