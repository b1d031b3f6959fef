// The driver of the Go client. ../../README.md defines its protocol.
package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log"
	"os"
	"strconv"
	"sync"
	"time"

	"google.golang.org/grpc"

	"tombolo.example/tombolo"
)

type request struct {
	ID, Client, Session, Mirror int
	Call, Namespace             string
	Endpoints                   []string
	TimeoutMs                   time.Duration `json:"timeout_ms"`
	CA, Token                   string
	ServerName                  string `json:"server_name"`
	Key, Value                  binary
	TTLMs                       time.Duration `json:"ttl_ms"`
	Amount                      int64         `json:",string"`
	IdempotencyKey              string        `json:"idempotency_key"`
	RequestID                   string        `json:"request_id"`
	Prefix, Delimiter           binary
	Reverse                     bool
	Limit                       int
	After, Saved                string
	Changes                     []change
	Regions                     []region
	TokenFile                   tokenFile     `json:"token_file"`
	IfAbsent                    bool          `json:"if_absent"`
	PauseMs                     time.Duration `json:"pause_ms"`
	Meanwhile                   [][2]*string
	Index                       string
	Equal                       []any
	Bounds                      map[string]any
	TextPrefix                  string `json:"text_prefix"`
	Tag                         binary
	StartAfter                  *position `json:"start_after"`
	AllowIncomplete             bool      `json:"allow_incomplete"`
}

type position struct {
	Values []any
	Key    binary
}

// change is a key and an amount.
type change struct {
	key    binary
	amount int
}

func (c *change) UnmarshalJSON(pair []byte) error {
	return json.Unmarshal(pair, &[]any{&c.key, &c.amount})
}

type region tombolo.Region

func (r *region) UnmarshalJSON(pair []byte) error {
	return json.Unmarshal(pair, &[]any{&r.Name, &r.Endpoints})
}

type tokenFile string

func (tokenFile) RequireTransportSecurity() bool { return false }

func (f tokenFile) GetRequestMetadata(context.Context, ...string) (map[string]string, error) {
	token, err := os.ReadFile(string(f))
	return map[string]string{"authorization": "Bearer " + string(token)}, err
}

// binary is a string of any bytes. In JSON, each byte is one character.
type binary string

func (b binary) MarshalText() ([]byte, error) {
	characters := make([]rune, len(b))
	for i := range characters {
		characters[i] = rune(b[i])
	}
	return []byte(string(characters)), nil
}

func (b *binary) UnmarshalText(text []byte) error {
	var bytes []byte
	for _, character := range string(text) {
		bytes = append(bytes, byte(character))
	}
	*b = binary(bytes)
	return nil
}

// handles has the clients, sessions and mirrors, by the id of the request that has created them.
var handles sync.Map

func add(r request, object any, err error) (any, error) {
	handles.Store(r.ID, object)
	return r.ID, err
}

func handle[T any](id int) *T {
	object, _ := handles.Load(id)
	return object.(*T)
}

func connect(r request) (*tombolo.Client, error) {
	config := tombolo.Config{Endpoints: r.Endpoints, Token: r.Token, Timeout: r.TimeoutMs * time.Millisecond}
	for _, listed := range r.Regions {
		config.Regions = append(config.Regions, tombolo.Region(listed))
	}
	if r.TokenFile != "" {
		config.DialOptions = []grpc.DialOption{grpc.WithPerRPCCredentials(r.TokenFile)}
	}
	if r.CA != "" {
		pem, err := os.ReadFile(r.CA)
		if err != nil {
			return nil, err
		}
		config.TLS = &tls.Config{RootCAs: x509.NewCertPool(), ServerName: r.ServerName}
		config.TLS.RootCAs.AppendCertsFromPEM(pem)
	}
	return tombolo.Connect(config)
}

func run(ctx context.Context, r request) (any, error) {
	switch r.Call {
	case "connect":
		client, err := connect(r)
		return add(r, client, err)
	case "ensure_namespace":
		_, err := handle[tombolo.Client](r.Client).EnsureNamespace(ctx, r.Namespace, tombolo.RuleCounter)
		return nil, err
	case "session":
		session, err := tombolo.ParseSession(r.Saved)
		return add(r, session, err)
	case "save_session":
		return handle[tombolo.Client](r.Client).SessionToken(ctx, handle[tombolo.Session](r.Session)), nil
	case "mirror_entries":
		pairs := [][2]binary{}
		for key, value := range handle[tombolo.Mirror](r.Mirror).All() {
			pairs = append(pairs, [2]binary{binary(key), binary(value)})
		}
		return pairs, nil
	case "save_mirror":
		saved, err := handle[tombolo.Mirror](r.Mirror).Save()
		return string(saved), err
	case "close_mirror":
		return nil, handle[tombolo.Mirror](r.Mirror).Close()
	}
	keys := handle[tombolo.Client](r.Client).Namespace(r.Namespace)
	if r.Session != 0 {
		keys = keys.WithSession(handle[tombolo.Session](r.Session))
	}
	return runOnKeys(ctx, keys, r)
}

func runOnKeys(ctx context.Context, keys *tombolo.Namespace, r request) (any, error) {
	key, ttl := string(r.Key), r.TTLMs*time.Millisecond
	query := tombolo.Query{
		Prefix: string(r.Prefix), Delimiter: string(r.Delimiter), Reverse: r.Reverse, Limit: r.Limit, After: r.After,
	}
	var options []tombolo.Option
	if ttl != 0 {
		options = append(options, tombolo.TTL(ttl))
	}
	if r.IdempotencyKey != "" {
		options = append(options, tombolo.IdempotencyKey(r.IdempotencyKey))
	}
	if r.RequestID != "" {
		var id tombolo.RequestID
		if _, err := fmt.Sscanf(r.RequestID, "%d-%d", &id.Client, &id.Number); err != nil {
			return nil, err
		}
		options = append(options, tombolo.WithRequestID(id))
	}
	switch r.Call {
	case "get":
		value, err := keys.Get(ctx, key)
		if errors.Is(err, tombolo.ErrNotFound) {
			return nil, nil
		}
		return binary(value), err
	case "put":
		if r.IfAbsent {
			err := keys.Put(ctx, key, []byte(r.Value), tombolo.IfAbsent(key))
			if errors.Is(err, tombolo.ErrCheckFailed) {
				return false, nil
			}
			return true, err
		}
		return nil, keys.Put(ctx, key, []byte(r.Value), options...)
	case "delete":
		return nil, keys.Delete(ctx, key)
	case "touch":
		return keys.Touch(ctx, key, ttl)
	case "incr":
		sum, err := keys.Incr(ctx, key, r.Amount, options...)
		return fmt.Sprint(sum), err
	case "counter":
		sum, err := keys.Counter(ctx, key)
		return fmt.Sprint(sum), err
	case "scan":
		var entries []tombolo.Entry
		for entry, err := range keys.Scan(ctx, query) {
			if err != nil {
				return nil, err
			}
			entries = append(entries, entry)
		}
		return pairs(entries)
	case "page":
		page, err := keys.Page(ctx, query)
		if err != nil {
			return nil, err
		}
		entries, err := pairs(page.Entries)
		return map[string]any{"entries": entries, "next": nullIfEmpty(page.Next)}, err
	case "query", "query_page":
		return queryIndex(ctx, keys, r)
	case "sums":
		page, err := keys.Page(ctx, query)
		sums := make([]any, len(page.Entries))
		for i, entry := range page.Entries {
			if sum, err := entry.Counter(); err == nil {
				sums[i] = fmt.Sprint(sum)
			}
		}
		return sums, err
	case "transaction", "book":
		var result any
		runs := 0
		err := keys.Transaction(ctx, func(tx *tombolo.Tx) (err error) {
			if runs++; r.Call == "book" {
				result, err = book(tx, r, query, runs)
			} else {
				result, err = apply(tx, r.Changes)
			}
			if err == nil && runs == 1 {
				err = disturb(ctx, keys, r.Meanwhile)
			}
			time.Sleep(r.PauseMs * time.Millisecond)
			return err
		})
		return result, err
	case "mirror":
		options := tombolo.MirrorOptions{Prefix: string(r.Prefix)}
		if r.Saved != "" {
			options.Saved = []byte(r.Saved)
		}
		mirror, err := keys.Mirror(ctx, options)
		return add(r, mirror, err)
	}
	return nil, fmt.Errorf("unknown call %q", r.Call)
}

func indexValue(given any) any {
	if object, isNumber := given.(map[string]any); isNumber {
		return json.Number(object["number"].(string))
	}
	return given
}

func indexValues(given []any) (values []any) {
	for _, value := range given {
		values = append(values, indexValue(value))
	}
	return values
}

func queryIndex(ctx context.Context, keys *tombolo.Namespace, r request) (any, error) {
	query := tombolo.IndexQuery{
		Index: r.Index, Equal: indexValues(r.Equal), TextPrefix: r.TextPrefix, Tag: string(r.Tag),
		AtLeast: indexValue(r.Bounds["at_least"]), GreaterThan: indexValue(r.Bounds["greater_than"]),
		AtMost: indexValue(r.Bounds["at_most"]), LessThan: indexValue(r.Bounds["less_than"]),
		AllowIncomplete: r.AllowIncomplete, Reverse: r.Reverse, Limit: r.Limit, After: r.After,
	}
	if r.StartAfter != nil {
		query.StartAfter = &tombolo.IndexPosition{Values: indexValues(r.StartAfter.Values), Key: string(r.StartAfter.Key)}
	}
	if r.Call == "query_page" {
		page, err := keys.QueryPage(ctx, query)
		if err != nil {
			return nil, err
		}
		entries, err := pairs(page.Entries)
		return map[string]any{"entries": entries, "incomplete": page.Incomplete, "next": nullIfEmpty(page.Next)}, err
	}
	var found []tombolo.Entry
	hits := keys.Query(ctx, query)
	for entry, err := range hits.All() {
		if err != nil {
			return nil, err
		}
		found = append(found, entry)
	}
	entries, err := pairs(found)
	return map[string]any{"entries": entries, "incomplete": hits.Incomplete()}, err
}

func book(tx *tombolo.Tx, r request, query tombolo.Query, runs int) (any, error) {
	entries, err := tx.Scan(query)
	if err != nil {
		return nil, err
	}
	if int64(len(entries)) < r.Amount {
		tx.Put(string(r.Key), []byte("booked"))
	}
	found, err := pairs(entries)
	return map[string]any{"found": found, "runs": runs}, err
}

func disturb(ctx context.Context, keys *tombolo.Namespace, writes [][2]*string) (err error) {
	for _, write := range writes {
		if write[1] == nil {
			err = errors.Join(err, keys.Delete(ctx, *write[0]))
		} else {
			err = errors.Join(err, keys.Put(ctx, *write[0], []byte(*write[1])))
		}
	}
	return err
}

func apply(tx *tombolo.Tx, changes []change) ([]int, error) {
	balances := make([]int, len(changes))
	for i, change := range changes {
		if err := tx.GetJSON(string(change.key), &balances[i]); err != nil && !errors.Is(err, tombolo.ErrNotFound) {
			return nil, err
		}
		if change.amount != 0 {
			tx.Put(string(change.key), []byte(strconv.Itoa(balances[i]+change.amount)))
		}
	}
	return balances, nil
}

func pairs(entries []tombolo.Entry) ([][2]any, error) {
	pairs := make([][2]any, len(entries))
	for i, entry := range entries {
		pairs[i][0] = binary(entry.Key)
		if !entry.IsPrefix {
			value, err := entry.Bytes()
			if err != nil {
				return nil, err
			}
			pairs[i][1] = binary(value)
		}
	}
	return pairs, nil
}

func nullIfEmpty(text string) any {
	if text == "" {
		return nil
	}
	return text
}

func describe(err error) map[string]any {
	var failure *tombolo.Error
	if !errors.As(err, &failure) {
		return map[string]any{"message": err.Error(), "reason": nil, "outcome": "broken"}
	}
	outcome := map[tombolo.Outcome]string{
		tombolo.NotApplied: "not_applied", tombolo.Unknown: "unknown", tombolo.NotReplicated: "committed",
	}[failure.Outcome]
	return map[string]any{"message": err.Error(), "reason": nullIfEmpty(string(failure.Reason)), "outcome": outcome}
}

func main() {
	input, output := json.NewDecoder(os.Stdin), json.NewEncoder(os.Stdout)
	var writing sync.Mutex
	for {
		var r request
		if err := input.Decode(&r); errors.Is(err, io.EOF) {
			return
		} else if err != nil {
			log.Fatal(err)
		}
		go func() {
			result, err := run(context.Background(), r)
			reply := map[string]any{"id": r.ID, "result": result}
			if err != nil {
				reply = map[string]any{"id": r.ID, "error": describe(err)}
			}
			writing.Lock()
			defer writing.Unlock()
			if err := output.Encode(reply); err != nil {
				log.Fatal(err)
			}
		}()
	}
}
