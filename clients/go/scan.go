package tombolo

import (
	"context"
	"iter"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	pb "tombolo.example/tombolo/tombolov1"
)

// Query selects keys for a scan. The zero value selects all keys, in byte order.
type Query struct {
	Prefix string
	// Start is the first key, and End the key after the last one.
	Start, End string
	// Delimiter lists one level of a key tree: keys that have it after Prefix are cut there; see [Entry.IsPrefix].
	Delimiter string
	Reverse   bool
	KeysOnly  bool
	// Limit is the largest number of entries. By default, a scan has no limit, and a page has 100 entries.
	Limit int
	// After is the Next of the previous page. All other fields except Limit must be the same as for that page.
	After string
}

// Page is a part of a scan, or of a query of an index.
type Page struct {
	Entries []Entry
	// Next is text for [Query.After] that fits into a URL. It is empty after the last page.
	Next string
	// Incomplete says that keys may be missing, which needs [IndexQuery.AllowIncomplete].
	Incomplete bool
}

// Scan iterates over keys, and continues on another node if one fails. An error ends the iteration.
// The client's timeout bounds the wait for each part, but not the whole scan.
func (n *Namespace) Scan(ctx context.Context, query Query) iter.Seq2[Entry, error] {
	return func(yield func(Entry, error) bool) { n.newScan(query).each(ctx, yield) }
}

// Page returns the entries up to the query's limit, and the position after them.
func (n *Namespace) Page(ctx context.Context, query Query) (Page, error) {
	return n.newScan(query).page(ctx)
}

// Count returns the number of entries that [Namespace.Scan] would yield, without fetching them.
func (n *Namespace) Count(ctx context.Context, query Query) (int, error) {
	s := &scan{namespace: n, query: query, countOnly: true}
	_, err := s.run(ctx, func(Entry) bool { return true })
	return s.count, err
}

// scan is one run over keys, or over an index.
type scan struct {
	namespace *Namespace
	query     Query
	// For an index, it has the fields that query lacks.
	index      *pb.QueryRequest
	incomplete bool
	countOnly  bool
	count      int
}

func (n *Namespace) newScan(query Query) *scan {
	return &scan{namespace: n, query: query}
}

func (s *scan) each(ctx context.Context, yield func(Entry, error) bool) {
	if _, err := s.run(ctx, func(entry Entry) bool { return yield(entry, nil) }); err != nil {
		yield(Entry{}, err)
	}
}

func (s *scan) page(ctx context.Context) (Page, error) {
	if s.query.Limit == 0 {
		s.query.Limit = 100
	}
	var entries []Entry
	next, err := s.run(ctx, func(entry Entry) bool {
		entries = append(entries, entry)
		return true
	})
	if err != nil {
		return Page{}, err
	}
	return Page{entries, tokenText.EncodeToString(next), s.incomplete}, nil
}

// run returns the last page token.
func (s *scan) run(ctx context.Context, yield func(Entry) bool) ([]byte, error) {
	n, query, method := s.namespace, s.query, pb.KvService_Scan_FullMethodName
	if s.index != nil {
		method = pb.KvService_Query_FullMethodName
	}
	after, err := tokenText.DecodeString(query.After)
	if err != nil {
		return nil, refused(codes.InvalidArgument, ErrPageTokenInvalid, "After is not a page token")
	}
	if query.Limit < 0 {
		return nil, invalid("Limit is negative")
	}
	sent, failure := n.client.shrink(ctx, n.session, maxTokens)
	if failure != nil {
		return nil, failure
	}
	left, isComplete := uint64(query.Limit), false
	request := func() proto.Message {
		if s.index != nil {
			request := &pb.QueryRequest{
				Namespace: n.name, Consistency: n.consistency.proto, SessionToken: pack(sent), PageToken: after, Limit: left,
				Reverse: query.Reverse, KeysOnly: query.KeysOnly,
			}
			proto.Merge(request, s.index)
			return request
		}
		return &pb.ScanRequest{
			Namespace: n.name, Consistency: n.consistency.proto, SessionToken: pack(sent), PageToken: after, Limit: left,
			Prefix: []byte(query.Prefix), StartKey: []byte(query.Start), EndKey: []byte(query.End),
			Delimiter: []byte(query.Delimiter), Reverse: query.Reverse, KeysOnly: query.KeysOnly || s.countOnly,
			CountOnly: s.countOnly,
		}
	}
	receive := func(response *pb.ScanResponse) bool {
		n.session.replace(sent, response.SessionToken)
		s.incomplete = s.incomplete || response.GetIncomplete()
		for _, result := range response.Results {
			if !yield(newEntry(result)) {
				return false
			}
		}
		found := uint64(len(response.Results)) + response.GetCount()
		s.count += int(found)
		after, left = response.PageToken, left-min(left, found)
		isComplete = len(after) == 0 || query.Limit > 0 && left == 0
		return true
	}
	responses := stream[pb.ScanResponse]{method, request, receive, func() bool { return isComplete }, 0}
	if failure := responses.run(ctx, n.client); failure != nil {
		n.sessionFailed(ctx, sent, failure)
		return nil, failure.ofRead()
	}
	return after, nil
}
