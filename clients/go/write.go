package tombolo

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"slices"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/types/known/durationpb"

	pb "tombolo.example/tombolo/tombolov1"
)

// Write is one write of a [Namespace.Commit]. [Put], [Delete] and [Mutate] make one.
type Write struct {
	key        string
	put        *pb.Value
	isDelete   bool
	operations []Operation
	options    []WriteOption
}

// Put stores a value.
func Put(key string, value []byte, options ...WriteOption) Write {
	return Write{key: key, put: &pb.Value{Kind: &pb.Value_Data{Data: value}}, options: options}
}

// Delete deletes a key.
func Delete(key string, options ...WriteOption) Write {
	return Write{key: key, isDelete: true, options: options}
}

// Mutate applies operations to a typed value or a document.
func Mutate(key string, operations []Operation, options ...WriteOption) Write {
	return Write{key: key, operations: operations, options: options}
}

// proto applies the write's own options after those of its call. A TTL is ignored by whatever only removes data.
func (w Write) proto(shared []WriteOption) *pb.Write {
	o := applied(slices.Concat(shared, w.options))
	write := &pb.Write{Key: []byte(w.key), Context: o.context}
	switch {
	case w.put != nil:
		write.Action = &pb.Write_Put{Put: w.put}
		if o.ttl != nil {
			write.Expiration = &pb.Write_Ttl{Ttl: durationpb.New(*o.ttl)}
		}
	case w.isDelete:
		write.Action = &pb.Write_Delete{Delete: &pb.Remove{}}
	default:
		mutation := &pb.Mutation{}
		for _, operation := range w.operations {
			encoded := operation.clone()
			if o.ttl != nil && !operation.onlyRemoves() {
				encoded.Expiration = &pb.Operation_Ttl{Ttl: durationpb.New(*o.ttl)}
			}
			mutation.Operations = append(mutation.Operations, encoded)
		}
		write.Action = &pb.Write_Mutate{Mutate: mutation}
	}
	return write
}

// checkOptions refuses an option that would have no effect.
func checkOptions(writes []Write, shared []WriteOption) error {
	// A list of operations may happen to have only removals.
	canExpire := func(w Write) bool { return w.put != nil || len(w.operations) > 0 }
	check := func(options []WriteOption, writes ...Write) error {
		switch o := applied(options); {
		case o.ttl != nil && len(writes) > 0 && !slices.ContainsFunc(writes, canExpire):
			return invalid("the write of the key %q only removes data, so it cannot have a TTL", writes[0].key)
		case o.isReplacing && len(o.context) == 0:
			return refused(codes.InvalidArgument, "CONTEXT_INVALID", "Replacing needs an entry that was read")
		}
		return nil
	}
	err := check(shared, writes...)
	for _, write := range writes {
		err = cmp.Or(err, check(write.options, write))
	}
	return err
}

// Commit applies up to 128 writes atomically, and returns a result for each. Checks are options, such as
// [IfAbsent]. A [WriteOption] here applies to all writes.
func (n *Namespace) Commit(ctx context.Context, writes []Write, options ...Option) ([]*pb.WriteResult, error) {
	o := collect(options)
	request := &pb.CommitRequest{Namespace: n.name, Checks: o.checks, AckRegions: o.ackRegions, Attempt: o.attempt}
	if err := checkOptions(writes, o.write); err != nil {
		return nil, err
	}
	for _, write := range writes {
		request.Writes = append(request.Writes, write.proto(o.write))
	}
	var id RequestID
	switch {
	case o.force:
		return nil, invalid("only Touch takes the option Force")
	case len(writes) == 0 && len(o.checks) == 0:
		return nil, nil
	case o.id != nil:
		id = *o.id
	case o.idempotencyKey == nil:
		id = n.client.NewRequestID()
	case *o.idempotencyKey == "":
		return nil, invalid("the idempotency key is empty")
	case len(writes) > 0:
		id = requestIDFromText(n.name, request.Writes[0].Key, *o.idempotencyKey)
	default:
		id = requestIDFromText(n.name, o.checks[0].Key, *o.idempotencyKey)
	}
	request.RequestId = id.proto()

	reply := &pb.CommitResponse{}
	var err *Error
	if o.id != nil {
		err = refuseLateRepeat(request)
	}
	if err == nil {
		err = n.call(ctx, pb.KvService_Commit_FullMethodName, request, &request.SessionToken, reply)
	}
	if err != nil {
		if len(writes) == 0 {
			return nil, err.ofRead()
		}
		return nil, err.ofWrite(id)
	}
	if reply.Committed {
		return reply.Results, nil
	}
	failure := &CheckError{reply: reply}
	for _, failed := range reply.FailedChecks {
		key := string(o.checks[failed.Check].Key)
		failure.Failed = append(failure.Failed, Entry{Key: key, Versions: failed.Versions, Context: failed.Context})
	}
	return nil, failure
}

func (n *Namespace) write(ctx context.Context, write Write, options []Option) error {
	_, err := n.Commit(ctx, []Write{write}, options...)
	return err
}

// Put stores a value.
func (n *Namespace) Put(ctx context.Context, key string, value []byte, options ...Option) error {
	return n.write(ctx, Put(key, value), options)
}

// PutJSON stores the JSON form of a value.
func (n *Namespace) PutJSON(ctx context.Context, key string, value any, options ...Option) error {
	data, err := encode(key, value)
	if err != nil {
		return err
	}
	return n.Put(ctx, key, data, options...)
}

// Delete deletes a key. An absent key is no error.
func (n *Namespace) Delete(ctx context.Context, key string, options ...Option) error {
	return n.write(ctx, Delete(key), options)
}

// Mutate applies operations to a typed value atomically.
func (n *Namespace) Mutate(ctx context.Context, key string, operations []Operation, options ...Option) error {
	return n.write(ctx, Mutate(key, operations), options)
}

// Patch changes the fields of a document that the JSON form of patch has. A null removes its field. Pass text as a
// [json.RawMessage].
func (n *Namespace) Patch(ctx context.Context, key string, patch any, options ...Option) error {
	data, err := encode(key, patch)
	if err != nil {
		return err
	}
	// Anything else would replace the whole document.
	if data[0] != '{' {
		return invalid("the patch for the key %q must be a JSON object, but this %T is %.20s; pass text as a json.RawMessage", key, patch, data)
	}
	return n.Mutate(ctx, key, []Operation{MergePatch(data)}, options...)
}

// Incr adds to a counter, and returns the new sum.
func (n *Namespace) Incr(ctx context.Context, key string, amount int64, options ...Option) (int64, error) {
	deadline := time.Now().Add(n.client.timeout)
	results, err := n.Commit(ctx, []Write{Mutate(key, []Operation{Add(amount)})}, options...)
	if err != nil {
		return 0, err
	}
	if len(results) > 0 && results[0].Sum != nil {
		return *results[0].Sum, nil
	}
	// The first execution of this request was in another region.
	ctx, cancel := context.WithDeadline(ctx, deadline)
	defer cancel()
	sum, err := n.WithConsistency(Linearizable).Counter(ctx, key)
	if err != nil {
		message := fmt.Sprintf("the addition is applied, but its sum could not be read: %v", err)
		return 0, &Error{Code: codes.Unavailable, Message: message, Outcome: Done, cause: err}
	}
	return sum, nil
}

// Touch gives a value or a counter a new time to live, without undoing a concurrent write or deletion. It returns false
// if the key is absent. Its options are [AckRegions] and [Force]. A touch is always safe to repeat.
func (n *Namespace) Touch(ctx context.Context, key string, ttl time.Duration, options ...Option) (bool, error) {
	o := collect(options)
	if !o.onlyAckRegions() {
		return false, invalid("Touch takes only the options AckRegions and Force")
	}
	request := &pb.TouchRequest{Namespace: n.name, Key: []byte(key), Ttl: durationpb.New(ttl), Force: o.force, AckRegions: o.ackRegions}
	reply := &pb.TouchResponse{}
	if err := n.call(ctx, pb.KvService_Touch_FullMethodName, request, &request.SessionToken, reply); err != nil {
		return false, err
	}
	if !reply.Touched && reply.VersionCount > 1 {
		return false, fmt.Errorf("%w: %q", ErrSiblings, key)
	}
	return reply.Touched, nil
}

func encode(key string, value any) ([]byte, error) {
	data, err := json.Marshal(value)
	if err != nil {
		return nil, fmt.Errorf("tombolo: the value for the key %q: %w", key, err)
	}
	return data, nil
}
