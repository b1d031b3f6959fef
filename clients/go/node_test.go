// Tests against real nodes, which scripts/lib/test-go starts.

package tombolo

import (
	"bytes"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/health/grpc_health_v1"
)

func setting(t *testing.T, name string) string {
	value := os.Getenv(name)
	if value == "" {
		t.Fatalf("%s is not set; run scripts/lib/test-go", name)
	}
	return value
}

func newNamespace(t *testing.T, rule Rule) *Namespace {
	client, name := connect(t, Config{Endpoints: []string{setting(t, "TEST_ENDPOINT")}}), fmt.Sprint("go", rand.Uint64())
	ok(t, client.CreateNamespace(ctx, name, rule))
	return client.Namespace(name)
}

func is(t *testing.T, err, want error) {
	t.Helper()
	if !errors.Is(err, want) {
		t.Errorf("got %v, want %v", err, want)
	}
}

func equal[T comparable](t *testing.T, got, want T) {
	t.Helper()
	if got != want {
		t.Errorf("got %v, want %v", got, want)
	}
}

func TestValuesAndChecks(t *testing.T) {
	keys := newNamespace(t, RuleLWW)
	is(t, keys.client.CreateNamespace(ctx, keys.name, RuleLWW), ErrNamespaceExists)
	ok(t, keys.Put(ctx, "\xff", []byte("one"), IfAbsent("\xff"), TTL(time.Hour)))
	entry := must(keys.Read(ctx, "\xff"))
	equal(t, entry.Versions[0].ExpireTime != nil, true)
	must(keys.Commit(ctx, []Write{Put("\xff", []byte("two")), Put("empty", nil)}, IfUnchanged(entry)))

	var failed *CheckError
	if err := keys.Delete(ctx, "\xff", IfUnchanged(entry)); !errors.As(err, &failed) {
		t.Fatal(err)
	}
	equal(t, string(must(failed.Failed[0].Bytes())), "two")
	ok(t, keys.Delete(ctx, "\xff", IfValue("\xff", []byte("two")), IfPresent("empty")))
	_, err := keys.Get(ctx, "\xff")
	is(t, err, ErrNotFound)
	equal(t, len(must(keys.Get(ctx, "empty"))), 0)

	// Together they exceed gRPC's default limit for a reply.
	large, value := []string{"1", "2", "3", "4", "5"}, bytes.Repeat([]byte("v"), 1<<20)
	for _, key := range large {
		ok(t, keys.Put(ctx, key, value))
	}
	equal(t, len(must(must(keys.BatchGet(ctx, large...))[4].Bytes())), len(value))
}

func TestSiblings(t *testing.T) {
	keys := newNamespace(t, RuleSiblings)
	absent := must(keys.Read(ctx, "k"))
	ok(t, keys.Put(ctx, "k", []byte("a"), Replacing(absent)))
	ok(t, keys.Put(ctx, "k", []byte("b"), Replacing(absent)))
	_, err := keys.Get(ctx, "k")
	is(t, err, ErrSiblings)
	ok(t, keys.Put(ctx, "k", []byte("ab"), Replacing(must(keys.Read(ctx, "k")))))
	equal(t, string(must(keys.Get(ctx, "k"))), "ab")
}

func TestTypedValuesAndDocuments(t *testing.T) {
	counters := newNamespace(t, RuleCounter)
	for range 2 {
		equal(t, must(counters.Incr(ctx, "k", 1<<60+1, IdempotencyKey("once"), TTL(time.Hour))), 1<<60+1)
	}
	equal(t, must(counters.Counter(ctx, "k")), 1<<60+1)
	equal(t, must(counters.Counter(ctx, "absent")), 0)
	_, err := counters.Get(ctx, "k")
	is(t, err, ErrTypeMismatch)
	_, err = counters.Mirror(ctx, MirrorOptions{})
	is(t, err, ErrTypeMismatch)

	sets := newNamespace(t, RuleSet)
	ok(t, sets.Mutate(ctx, "k", []Operation{AddMembers("a", "b", "c"), RemoveMembers("b")}, TTL(time.Hour)))
	equal(t, fmt.Sprint(must(must(sets.Read(ctx, "k")).Members())), "[a c]")

	maps := newNamespace(t, RuleMap)
	ok(t, maps.Mutate(ctx, "k", []Operation{
		Add(2).At("a"), Assign([]byte("v")).At("b"), SetFlag(true).At("c"), Max([]byte("9")).At("d"), Min([]byte("1")).At("e"),
	}))
	ok(t, maps.Mutate(ctx, "k", []Operation{Remove().At("b")}))
	equal(t, len(must(must(maps.Read(ctx, "k")).Typed()).GetMap().Fields), 4)

	documents := newNamespace(t, RuleJSON)
	ok(t, documents.PutJSON(ctx, "k", map[string]int{"a": 1, "b": 2}))
	ok(t, documents.Patch(ctx, "k", map[string]any{"a": nil, "c": 3}))
	var document map[string]int
	ok(t, documents.GetJSON(ctx, "k", &document))
	equal(t, fmt.Sprint(document), "map[b:2 c:3]")
}

func TestTouch(t *testing.T) {
	keys := newNamespace(t, RuleLWW)
	equal(t, must(keys.Touch(ctx, "k", time.Hour)), false)
	ok(t, keys.Put(ctx, "k", []byte("v")))
	equal(t, must(keys.Touch(ctx, "k", time.Hour)), true)
	equal(t, must(keys.Read(ctx, "k")).Versions[0].ExpireTime != nil, true)
}

func tree(t *testing.T) *Namespace {
	keys := newNamespace(t, RuleLWW)
	must(keys.Commit(ctx, []Write{Put("t/a", nil), Put("t/b/1", nil), Put("t/b/2", nil), Put("t/c", nil), Put("u", nil)}))
	return keys
}

func TestPages(t *testing.T) {
	keys, query := tree(t).WithSession(&Session{}), Query{Prefix: "t/", Reverse: true, Limit: 3}
	page := must(keys.Page(ctx, query))
	equal(t, names(page.Entries), "t/c t/b/2 t/b/1")
	query.After = page.Next
	page = must(keys.Page(ctx, query))
	equal(t, names(page.Entries)+page.Next, "t/a")
	for entry, err := range keys.Scan(ctx, Query{Start: "t/c"}) {
		equal(t, must(entry, err).Key, "t/c")
		break
	}
}

func TestDelimiter(t *testing.T) {
	page := must(tree(t).Page(ctx, Query{Prefix: "t/", Delimiter: "/"}))
	equal(t, names(page.Entries), "t/a t/b/ t/c")
	equal(t, slices.IndexFunc(page.Entries, func(entry Entry) bool { return entry.IsPrefix }), 1)
}

func concurrently(t *testing.T, count int, function func(int) error) {
	var group sync.WaitGroup
	for i := range count {
		group.Add(1)
		go func() {
			defer group.Done()
			is(t, function(i), nil)
		}()
	}
	group.Wait()
}

func TestSessionFitsIntoACookie(t *testing.T) {
	session := &Session{}
	keys := newNamespace(t, RuleLWW).WithSession(session).WithConsistency(Causal)
	concurrently(t, 50, func(i int) error { return keys.Put(ctx, strconv.Itoa(i), nil) })
	set := must(ParseSession(tokenText.EncodeToString(pack(session.tokens))))
	equal(t, len(must(keys.WithSession(set).Page(ctx, Query{})).Entries), 50)
	cookie := keys.client.SessionToken(ctx, session)
	equal(t, len(cookie) > 0 && len(cookie) < 100, true)
	must(keys.WithSession(must(ParseSession(cookie))).Get(ctx, "49"))
}

func TestTransactions(t *testing.T) {
	keys := newNamespace(t, RuleLWW)
	concurrently(t, 8, func(i int) error {
		return keys.Transaction(ctx, func(tx *Tx) error {
			var count int
			if err := tx.GetJSON("count", &count); err != nil && !errors.Is(err, ErrNotFound) {
				return err
			}
			tx.Put(fmt.Sprint("ticket/", count), nil)
			return tx.PutJSON("count", count+1)
		})
	})
	equal(t, len(must(keys.Page(ctx, Query{Prefix: "ticket/"})).Entries), 8)

	// An error that stems from an outdated read does not count, and an error writes nothing.
	attempts, refusal := 0, errors.New("no")
	is(t, keys.Transaction(ctx, func(tx *Tx) error {
		must(tx.Get("count"))
		must(tx.Get("ticket/0"))
		if attempts++; attempts == 1 {
			ok(t, keys.Put(ctx, "count", []byte("9")))
		}
		tx.Delete("count")
		_, err := tx.Get("count")
		is(t, err, ErrNotFound)
		return refusal
	}), refusal)
	equal(t, attempts >= 2, true)
	equal(t, string(must(keys.Get(ctx, "count"))), "9")
}

func TestSlowTransactions(t *testing.T) {
	keys := newNamespace(t, RuleLWW)
	must(keys.Commit(ctx, []Write{Put("a", []byte("0")), Put("b", []byte("0"))}))
	runs := 0
	ok(t, keys.Transaction(ctx, func(tx *Tx) error {
		must(tx.Get("a"))
		must(tx.Get("b"))
		runs++
		return keys.Put(ctx, "b", []byte(strconv.Itoa(runs)))
	}))
	equal(t, runs, 2)

	// Each keeps its turn for longer than one request waits.
	concurrently(t, 3, func(int) error {
		return keys.Transaction(ctx, func(tx *Tx) error {
			count := must(strconv.Atoi(string(must(tx.Get("a")))))
			time.Sleep(1200 * time.Millisecond)
			tx.Put("a", []byte(strconv.Itoa(count+1)))
			return nil
		})
	})
	equal(t, string(must(keys.Get(ctx, "a"))), "3")
}

func TestConcurrentCallsShareAStream(t *testing.T) {
	keys := newNamespace(t, RuleLWW)
	conn := keys.client.nodes.all[0].current
	concurrently(t, 200, func(i int) error {
		// Some are too large for the stream.
		key, value := strconv.Itoa(i), bytes.Repeat([]byte{byte(i)}, 100*i)
		ok(t, keys.Put(ctx, key, value))
		is(t, keys.Put(ctx, key, nil, IfAbsent(key)), ErrCheckFailed)
		is(t, keys.Put(ctx, "", nil), Reason("KEY_EMPTY"))
		equal(t, string(must(keys.Get(ctx, key))), string(value))
		return nil
	})
	equal(t, conn.shared.lastID.Load() > 400 && !conn.shared.isOff.Load(), true)
	conn.shared.mutex.Lock()
	defer conn.shared.mutex.Unlock()
	equal(t, conn.shared.stream != nil && len(conn.shared.stream.unanswered) == 0, true)
}

func TestMirror(t *testing.T) {
	keys := tree(t)
	mirror := must(keys.Mirror(ctx, MirrorOptions{Prefix: "t/"}))
	equal(t, keysOf(mirror), "t/a t/b/1 t/b/2 t/c")
	saved := must(mirror.Save())
	mirror.Close()
	is(t, mirror.Err(), ErrClosed)

	must(keys.Commit(ctx, []Write{Delete("t/a"), Put("t/\xff", []byte("new"))}))
	mirror = must(keys.Mirror(ctx, MirrorOptions{Prefix: "t/", Saved: saved}))
	bounded, cancel := context.WithTimeout(ctx, patience)
	defer cancel()
	for values, err := range mirror.Updates(bounded) {
		if _, has := must(values, err)["t/a"]; !has && string(values["t/\xff"]) == "new" {
			break
		}
	}
	keys.client.Close()
	<-mirror.done
	is(t, mirror.Err(), ErrClosed)
}

func TestTLSAndTokens(t *testing.T) {
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(must(os.ReadFile(setting(t, "TEST_CA"))))
	config := Config{
		Endpoints: []string{setting(t, "TEST_TLS_ENDPOINT")},
		TLS:       &tls.Config{RootCAs: roots, ServerName: setting(t, "TEST_SERVER_NAME")},
	}
	is(t, connect(t, config).Namespace("default").Put(ctx, "app/k", nil), Reason("UNAUTHENTICATED"))
	config.Token = setting(t, "TEST_TOKEN") + "\n"
	keys := connect(t, config).Namespace("default")
	ok(t, keys.Put(ctx, "app/k", nil))
	is(t, keys.Put(ctx, "other", nil), Reason("PERMISSION_DENIED"))
	equal(t, keysOf(must(keys.Mirror(ctx, MirrorOptions{Prefix: "app/"}))), "app/k")
}

func TestLock(t *testing.T) {
	keys := newNamespace(t, RuleLWW)
	first := must(keys.Lock(ctx, "job", LockOptions{Holder: "ada", Regional: true}))
	_, err := keys.Lock(ctx, "job", LockOptions{NoWait: true, Regional: true})
	is(t, err, ErrLockHeld)
	equal(t, strings.Contains(err.Error(), "ada [regional] [ttl=30000ms]"), true)
	short, cancel := context.WithTimeout(ctx, 300*time.Millisecond)
	defer cancel()
	_, err = keys.Lock(short, "job", LockOptions{Regional: true})
	is(t, err, context.DeadlineExceeded)

	waiter := make(chan *Lock)
	go func() { waiter <- must(keys.Lock(ctx, "job", LockOptions{TTL: 6 * time.Second, Regional: true})) }()
	ok(t, first.Release(ctx))
	second := <-waiter
	equal(t, first.Context().Err(), context.Canceled)
	equal(t, second.FencingNumber() > first.FencingNumber(), true)

	taken := must(keys.Read(ctx, "job@us")).Versions[0].Dot.Seq
	for must(keys.Read(ctx, "job@us")).Versions[0].Dot.Seq == taken {
		time.Sleep(50 * time.Millisecond)
	}
	ok(t, keys.Delete(ctx, "job@us"))
	<-second.Context().Done()
	is(t, context.Cause(second.Context()), ErrLockLost)
	is(t, second.Release(ctx), ErrLockLost)
}

func TestDeletePrefix(t *testing.T) {
	for rule, count := range map[Rule]int{RuleLWW: 1034, RuleJSON: 10} {
		t.Run(rule.String(), func(t *testing.T) {
			keys, writes := newNamespace(t, rule), []Write{Put("b", []byte("1"))}
			for number := range count {
				writes = append(writes, Put(fmt.Sprint("a/", number), []byte("1")))
			}
			for batch := range slices.Chunk(writes, 100) {
				must(keys.Commit(ctx, batch))
			}
			equal(t, must(keys.Count(ctx, Query{Prefix: "a/"})), count)
			equal(t, must(keys.Count(ctx, Query{Limit: 7})), 7)
			equal(t, must(keys.DeletePrefix(ctx, "a/")), Deletion{Deleted: count})
			equal(t, len(must(keys.Page(ctx, Query{})).Entries), 1)
		})
	}
}

func TestReady(t *testing.T) {
	ok(t, newNamespace(t, RuleLWW).client.Ready(ctx))
	starting := fake(t, func(stream grpc.ServerStream) error {
		return stream.SendMsg(&grpc_health_v1.HealthCheckResponse{Status: grpc_health_v1.HealthCheckResponse_NOT_SERVING})
	})
	short, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	is(t, starting.client.Ready(short), context.DeadlineExceeded)
}
