package tombolo

import (
	"context"
	"errors"
	"sync"

	pb "tombolo.example/tombolo/tombolov1"
)

const deletionPageKeys, concurrentDeletions = 1000, 64

// Deletion counts the keys that [Namespace.DeletePrefix] has found.
type Deletion struct {
	Deleted int
	// Kept keys were written after the scan had found them, and still have a value.
	Kept int
}

// DeletePrefix deletes the versions that a scan of the prefix finds, so concurrent writes of all regions survive. It is not
// atomic, and can be repeated after an error. The client's timeout bounds each request.
func (n *Namespace) DeletePrefix(ctx context.Context, prefix string) (result Deletion, err error) {
	if prefix == "" {
		return result, invalid("the prefix is empty, which would delete all keys")
	}
	rule, err := n.rule(ctx, true)
	if err != nil {
		return result, err
	}
	n = n.WithConsistency(Linearizable)
	ctx, fail := context.WithCancelCause(ctx)
	defer fail(nil)
	var mutex sync.Mutex
	for query := (Query{Prefix: prefix, KeysOnly: true, Limit: deletionPageKeys}); ; {
		page, err := n.Page(ctx, query)
		if err != nil {
			return result, err
		}
		var deletions sync.WaitGroup
		slots := make(chan struct{}, concurrentDeletions)
		for _, entry := range page.Entries {
			slots <- struct{}{}
			deletions.Go(func() {
				defer func() { <-slots }()
				isKept, err := n.deleteSeen(ctx, rule, entry)
				mutex.Lock()
				defer mutex.Unlock()
				switch {
				case err != nil:
					fail(err)
				case isKept:
					result.Kept++
				default:
					result.Deleted++
				}
			})
		}
		deletions.Wait()
		if query.After = page.Next; ctx.Err() != nil || page.Next == "" {
			return result, context.Cause(ctx)
		}
	}
}

// deleteSeen reports whether the key still has a value. Under RuleLWW, the deletion takes the place of the value, and so
// loses to every write that wins against that.
func (n *Namespace) deleteSeen(ctx context.Context, rule Rule, entry Entry) (bool, error) {
	if rule == RuleLWW {
		inPlace := &pb.Check_ReplacesInPlace{ReplacesInPlace: entry.Versions[0].Dot}
		err := n.Delete(ctx, entry.Key, check(&pb.Check{Key: []byte(entry.Key), Condition: inPlace}))
		if failed := (*CheckError)(nil); errors.As(err, &failed) {
			return failed.Failed[0].Exists(), nil
		}
		return false, err
	}
	// A document that has changed is kept whole.
	if err := n.Delete(ctx, entry.Key, Replacing(entry)); err != nil && !errors.Is(err, ErrConflictMoved) {
		return false, err
	}
	page, err := n.Page(ctx, Query{Prefix: entry.Key, KeysOnly: true, Limit: 1})
	return len(page.Entries) > 0 && page.Entries[0].Key == entry.Key, err
}
