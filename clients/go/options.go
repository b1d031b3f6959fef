package tombolo

import (
	"time"

	pb "tombolo.example/tombolo/tombolov1"
)

// WriteOption is an [Option] that can also be given to a single write of a commit.
type WriteOption func(*writeOptions)

type writeOptions struct {
	ttl         *time.Duration
	context     []byte
	isReplacing bool
}

func applied(options []WriteOption) (o writeOptions) {
	for _, option := range options {
		option(&o)
	}
	return o
}

// TTL makes a value or a document expire. A counter keeps the first deadline that it gets; in a set or a map, the
// written elements expire.
func TTL(ttl time.Duration) WriteOption {
	return func(o *writeOptions) { o.ttl = &ttl }
}

// Replacing makes a write replace only the versions that were read. The namespace's rule merges it with newer ones.
func Replacing(entry Entry) WriteOption {
	return func(o *writeOptions) { o.context, o.isReplacing = entry.Context, true }
}

// Option changes a call that writes.
type Option interface{ apply(*options) }

type options struct {
	write          []WriteOption
	checks         []*pb.Check
	id             *RequestID
	idempotencyKey *string
	ackRegions     uint32
	force          bool
	attempt        *pb.TransactionAttempt
}

type option func(*options)

func (f option) apply(o *options)      { f(o) }
func (f WriteOption) apply(o *options) { o.write = append(o.write, f) }

func collect(list []Option) (o options) {
	for _, option := range list {
		option.apply(&o)
	}
	return o
}

// onlyAckRegions reports whether no other option is set, apart from Force.
func (o options) onlyAckRegions() bool {
	return o.write == nil && o.checks == nil && o.id == nil && o.idempotencyKey == nil
}

// IdempotencyKey makes the request id from any text, the namespace and the first key. For a day, the same write
// with the same text takes effect once, even if another process sends it. The text must not be empty.
func IdempotencyKey(text string) Option {
	return option(func(o *options) { o.id, o.idempotencyKey = nil, &text })
}

// WithRequestID repeats a write whose outcome is unknown, with the id from its [Error].
func WithRequestID(id RequestID) Option {
	return option(func(o *options) { o.id, o.idempotencyKey = &id, nil })
}

// AckRegions waits until this many other regions have the write. If they are late, the error is [ErrNotReplicated].
func AckRegions(count uint32) Option {
	return option(func(o *options) { o.ackRegions = count })
}

// Force lets [Namespace.Touch] proceed although it could revive a value that another region deletes concurrently.
func Force() Option {
	return option(func(o *options) { o.force = true })
}

func check(check *pb.Check) Option {
	return option(func(o *options) { o.checks = append(o.checks, check) })
}

// IfAbsent makes a call fail with a [CheckError] if the key has a value.
func IfAbsent(key string) Option {
	return check(&pb.Check{Key: []byte(key), Condition: &pb.Check_Absent{Absent: &pb.Absent{}}})
}

// IfPresent makes a call fail with a [CheckError] if the key has no value.
func IfPresent(key string) Option {
	return check(&pb.Check{Key: []byte(key), Condition: &pb.Check_Present{Present: &pb.Present{}}})
}

// IfValue makes a call fail with a [CheckError] unless the key has exactly this value.
func IfValue(key string, value []byte) Option {
	return check(&pb.Check{Key: []byte(key), Condition: &pb.Check_DataEquals{DataEquals: value}})
}

// IfUnchanged makes a call fail with a [CheckError] if the key has changed since the entry was read.
func IfUnchanged(entry Entry) Option {
	return check(&pb.Check{Key: []byte(entry.Key), Condition: &pb.Check_ContextCurrent{ContextCurrent: entry.Context}})
}
