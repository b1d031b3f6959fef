// The keys and ranges that an attempt of a transaction has read, and the checks that they have not changed.

package tombolo

import (
	"cmp"
	"errors"
	"maps"
	"slices"
	"strings"

	"google.golang.org/grpc/codes"

	pb "tombolo.example/tombolo/tombolov1"
)

// Each key of a scan is a check of the commit.
const maxScanKeys, maxBatchKeys = 1000, 128

type reads struct {
	keys  map[string]Entry
	scans map[Query][]Entry
}

// areCurrent reports whether they need no check: they are from the snapshot, or they are one read in the key's home.
func (r reads) areCurrent(snapshot reads) bool {
	for query := range r.scans {
		if _, isInSnapshot := snapshot.scans[query]; !isInSnapshot {
			return false
		}
	}
	for key, entry := range r.keys {
		if _, isInSnapshot := snapshot.keys[key]; !isInSnapshot && (len(r.keys)+len(r.scans) > 1 || entry.isOutsideHome) {
			return false
		}
	}
	return true
}

func (r reads) checks() (checks []Option) {
	entries := slices.Collect(maps.Values(r.keys))
	for query, found := range r.scans {
		entries = append(entries, found...)
		// Keys behind the limit do not matter.
		if last := len(found) - 1; last >= 0 && len(found) == query.Limit && query.Reverse {
			query.Start = found[last].Key
		} else if last >= 0 && len(found) == query.Limit {
			query.End = found[last].Key + "\x00"
		}
		limit := &pb.KeysAtMost{Count: uint32(len(found)), StartKey: []byte(query.Start), EndKey: []byte(query.End)}
		checks = append(checks, check(&pb.Check{Key: []byte(query.Prefix), Condition: &pb.Check_KeysAtMost{KeysAtMost: limit}}))
	}
	order := func(a, b Entry) int { return cmp.Or(cmp.Compare(a.Key, b.Key), slices.Compare(a.Context, b.Context)) }
	slices.SortFunc(entries, order)
	for _, entry := range slices.CompactFunc(entries, func(a, b Entry) bool { return order(a, b) == 0 }) {
		checks = append(checks, IfUnchanged(entry))
	}
	return checks
}

// readAgain takes a snapshot. A region that lags would never get one of keys that change often, unless it asks their home.
func (tx *Tx) readAgain(stale reads) error {
	for keys := range slices.Chunk(slices.Collect(maps.Keys(stale.keys)), maxBatchKeys) {
		n := tx.namespace
		if stale.keys[keys[0]].isOutsideHome {
			n = n.WithConsistency(Global)
		}
		entries, err := n.BatchGet(tx.ctx, keys...)
		if err != nil {
			return err
		}
		for _, entry := range entries {
			tx.reads.keys[entry.Key] = entry
		}
	}
	for query := range stale.scans {
		n := tx.namespace
		first, err := n.WithConsistency(Local).Read(tx.ctx, query.Prefix)
		if err != nil {
			return err
		}
		if first.isOutsideHome {
			n = n.WithConsistency(Global)
		}
		if _, err := tx.scanIn(n, query); err != nil {
			return err
		}
	}
	return nil
}

// Read returns the stored state of a key, without the writes of this attempt. A second read returns the same.
// It refuses typed values, because no check covers them.
func (tx *Tx) Read(key string) (Entry, error) {
	entry, isKnown := tx.reads.keys[key]
	if !isKnown {
		entry, isKnown = tx.snapshot.keys[key]
	}
	if !isKnown {
		var err error
		if entry, err = tx.namespace.Read(tx.ctx, key); err != nil {
			return Entry{}, err
		}
	}
	if _, err := entry.Bytes(); errors.Is(err, ErrTypeMismatch) {
		return Entry{}, refused(codes.FailedPrecondition, ErrTypeMismatch, "a transaction can mutate the typed value %q, but not read it", key)
	}
	tx.reads.keys[key] = entry
	return entry, nil
}

// Scan returns up to 1,000 keys with a Prefix that has a whole hash tag, such as "{room7}/". The transaction conflicts with
// any change of them, and with a new key among them. It fails if this attempt has already written in the range.
func (tx *Tx) Scan(query Query) ([]Entry, error) {
	if query.Delimiter != "" || query.After != "" {
		return nil, invalid("a transaction cannot scan with a Delimiter or After")
	}
	for key := range tx.writes {
		if strings.HasPrefix(key, query.Prefix) && key >= query.Start && (query.End == "" || key < query.End) {
			return nil, invalid("the key %q was written in this transaction; scan before", key)
		}
	}
	return tx.scanIn(tx.namespace, query)
}

func (tx *Tx) scanIn(n *Namespace, query Query) ([]Entry, error) {
	entries, isKnown := tx.reads.scans[query]
	if !isKnown {
		entries, isKnown = tx.snapshot.scans[query]
	}
	if !isKnown {
		limited := query
		limited.Limit = min(cmp.Or(query.Limit, maxScanKeys+1), maxScanKeys+1)
		page, err := n.Page(tx.ctx, limited)
		if err != nil {
			return nil, err
		}
		if entries = page.Entries; len(entries) > maxScanKeys {
			return nil, refused(codes.InvalidArgument, "BATCH_TOO_LARGE", "a transaction can scan at most %d keys; give a Limit", maxScanKeys)
		}
	}
	tx.reads.scans[query] = entries
	return slices.Clone(entries), nil
}
