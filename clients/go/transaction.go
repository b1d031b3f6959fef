package tombolo

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"google.golang.org/grpc/codes"

	pb "tombolo.example/tombolo/tombolov1"
)

// Tx is one attempt of a transaction. Its writes stay in the client until the function returns. It belongs to the
// goroutine of that function, and must not outlive it.
type Tx struct {
	ctx       context.Context
	namespace *Namespace
	reads     reads
	writes    map[string]Write
	// Reads that were current at one moment.
	snapshot reads
	begun    time.Time
}

// A commit waits for its turn only while this much time is left, besides that for another attempt.
const waitMargin = 500 * time.Millisecond

// Transaction runs a function, and commits its writes if no key that it has read has changed. Otherwise it runs the
// function again, so the function must have no other effects. If the function returns an error, nothing is written.
//
// The client's timeout bounds all attempts together. Conflicts that last until then end with [ErrConflictMoved].
// The only option is [AckRegions].
func (n *Namespace) Transaction(ctx context.Context, function func(*Tx) error, options ...Option) error {
	o := collect(options)
	if !o.onlyAckRegions() || o.force {
		return invalid("Transaction takes only the option AckRegions")
	}
	ctx, cancel := context.WithTimeout(ctx, n.client.timeout)
	defer cancel()
	deadline, _ := ctx.Deadline()
	minTime := min(minWriteTime, time.Until(deadline)/10)
	if n.consistency != Global {
		n = n.WithConsistency(Linearizable)
	}
	// For servers that give out no turns.
	pauses := pauses{first: 3 * time.Millisecond, last: 50 * time.Millisecond}
	var turn []byte
	// Plain writes take no turns, so a slow function could fail forever. If it only reads, its keys are therefore read
	// and checked without it, and it then runs on that snapshot.
	var snapshot reads
	var stale *reads
	for attempts := 0; ; {
		tx := &Tx{ctx, n, reads{map[string]Entry{}, map[Query][]Entry{}}, map[string]Write{}, snapshot, time.Now()}
		var result error
		if stale == nil {
			result = function(tx)
		} else if err := tx.readAgain(*stale); err != nil {
			return err
		}
		if result != nil {
			clear(tx.writes)
		}
		// An error of the function is checked too: it may stem from reads of different moments.
		isCurrent, hasTime := len(tx.writes) == 0 && tx.reads.areCurrent(snapshot), time.Until(deadline) > minTime
		var err error
		switch {
		case !isCurrent && !hasTime:
			message := "the transaction has no time left for its commit; nothing was written"
			return &Error{Code: codes.DeadlineExceeded, Message: message, cause: context.DeadlineExceeded}
		// Only a commit passes the turn on.
		case !isCurrent || hasTime && turn != nil:
			err = tx.commit(turn, o.ackRegions)
		}
		if (err == nil || isCurrent) && stale != nil {
			snapshot, stale, turn = tx.reads, nil, nil
			continue
		}
		if err == nil || isCurrent {
			return result
		}
		var conflict *CheckError
		if !errors.As(err, &conflict) {
			return err
		}
		attempts++
		var pause time.Duration
		if turn = conflict.reply.Turn; turn == nil {
			pause = pauses.next()
		}
		// A commit that runs into the deadline would have an unknown outcome. A first snapshot may be much faster than the function.
		waited := time.Duration(conflict.reply.WaitedMs) * time.Millisecond
		isFirstSnapshot := len(tx.writes) == 0 && attempts == 1
		if !isFirstSnapshot && time.Until(deadline) <= pause+2*(time.Since(tx.begun)-waited) {
			return refused(codes.Aborted, ErrConflictMoved,
				"the transaction has met a conflict in each of %d attempts, last at the key %q; nothing was written",
				attempts, conflict.Failed[0].Key)
		}
		if snapshot, stale = (reads{}), nil; len(tx.writes) == 0 {
			stale = &tx.reads
		}
		sleep(ctx, pause)
	}
}

func (tx *Tx) commit(turn []byte, ackRegions uint32) error {
	deadline, _ := tx.ctx.Deadline()
	attempt := &pb.TransactionAttempt{DurationMs: uint32(time.Since(tx.begun).Milliseconds())}
	setTurn(attempt, turn, deadline)
	list := []Option{option(func(o *options) { o.attempt = attempt })}
	list = append(list, tx.reads.checks()...)
	var writes []Write
	for _, key := range slices.Sorted(maps.Keys(tx.writes)) {
		writes = append(writes, tx.writes[key])
	}
	if len(writes) > 0 {
		list = append(list, AckRegions(ackRegions))
	}
	_, err := tx.namespace.Commit(tx.ctx, writes, list...)
	return err
}

func setTurn(attempt *pb.TransactionAttempt, turn []byte, deadline time.Time) {
	needed := 2*time.Duration(attempt.DurationMs)*time.Millisecond + waitMargin
	attempt.Turn, attempt.CanWait = turn, needed < time.Until(deadline)
}

// keepsWaiting prepares a request for its next attempt, if it is a commit whose turn has not come.
func keepsWaiting(request, reply any, deadline time.Time) bool {
	commit, _ := request.(*pb.CommitRequest)
	response, _ := reply.(*pb.CommitResponse)
	if commit.GetAttempt() == nil || !response.GetKeepWaiting() {
		return false
	}
	setTurn(commit.Attempt, response.Turn, deadline)
	return true
}

// Get returns the value that this attempt has written, or else the stored one. It fails with [ErrNotFound] if there is none.
func (tx *Tx) Get(key string) ([]byte, error) {
	switch write, isWritten := tx.writes[key]; {
	case write.put != nil:
		return bytes.Clone(write.put.GetData()), nil
	case write.isDelete:
		return nil, fmt.Errorf("%w: %q", ErrNotFound, key)
	case isWritten:
		return nil, invalid("the key %q was mutated in this transaction; read it before", key)
	}
	entry, err := tx.Read(key)
	if err != nil {
		return nil, err
	}
	value, err := entry.Bytes()
	return bytes.Clone(value), err
}

// GetJSON decodes the result of [Tx.Get] into target.
func (tx *Tx) GetJSON(key string, target any) error {
	data, err := tx.Get(key)
	return decode(key, data, err, target)
}

// Put stores a value. It replaces an earlier write of the key in this attempt.
func (tx *Tx) Put(key string, value []byte, options ...WriteOption) {
	tx.writes[key] = Put(key, bytes.Clone(value), options...)
}

// PutJSON stores the JSON form of a value.
func (tx *Tx) PutJSON(key string, value any, options ...WriteOption) error {
	data, err := encode(key, value)
	if err == nil {
		tx.Put(key, data, options...)
	}
	return err
}

// Delete deletes a key. It replaces an earlier write of the key in this attempt.
func (tx *Tx) Delete(key string) {
	tx.writes[key] = Delete(key)
}

// Mutate applies operations after those that this attempt already has for the key. It fails after a put or a deletion.
func (tx *Tx) Mutate(key string, operations ...Operation) error {
	earlier := tx.writes[key]
	if earlier.put != nil || earlier.isDelete {
		return invalid("a transaction cannot mutate the key %q, which it has put or deleted", key)
	}
	tx.writes[key] = Mutate(key, append(earlier.operations, operations...))
	return nil
}
