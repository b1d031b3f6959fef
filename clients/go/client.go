// Package tombolo is a client for one region of a Tombolo cluster.
//
// A [Client] retries failed calls on other nodes, and each write takes effect at most once. Keys are strings, which may
// hold any bytes. Everything except a [Tx] is safe for concurrent use.
package tombolo

import (
	"cmp"
	"context"
	"crypto/tls"
	"net"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/durationpb"

	pb "tombolo.example/tombolo/tombolov1"
)

const (
	defaultTimeout = 10 * time.Second
	// A region recognizes a repeated write for this long.
	maxTimeout = 10 * time.Minute
)

// Config says how to reach a region.
type Config struct {
	// Endpoints are the HOST:PORT addresses of some nodes of one region, or of their load balancer.
	Endpoints []string
	// TLS turns on encryption. Set RootCAs to the cluster's ca.crt, and Certificates to log in with a certificate.
	TLS *tls.Config
	// Token is an access token. It needs TLS, except for loopback addresses.
	Token string
	// Timeout bounds each call with all its attempts, unless its context ends earlier.
	// It is 10 seconds by default, and at most 10 minutes.
	Timeout time.Duration
	// DialOptions are added to those of each connection, for example for tracing, a proxy, or tokens that change.
	DialOptions []grpc.DialOption
	// SeparateCalls gives each request a gRPC call of its own, so that a proxy can balance and see them. Otherwise
	// concurrent small requests share a stream, unless there are DialOptions or their context has gRPC metadata.
	SeparateCalls bool
}

// Client has the connections to a region. A program needs only one.
type Client struct {
	nodes   *nodes
	ids     requestIDs
	budget  budget
	timeout time.Duration
}

// Connect returns a client without waiting for a node, so it fails only if the configuration is invalid.
func Connect(config Config) (*Client, error) {
	config.Token = strings.TrimSpace(config.Token)
	switch {
	case len(config.Endpoints) == 0:
		return nil, invalid("Config.Endpoints is empty")
	case config.Timeout < 0 || config.Timeout > maxTimeout:
		return nil, invalid("Config.Timeout is %v, but must be between 0 and %v", config.Timeout, maxTimeout)
	case strings.ContainsFunc(config.Token, func(r rune) bool { return r <= ' ' || r > '~' }):
		return nil, invalid("Config.Token has characters that no token has")
	}
	for _, endpoint := range config.Endpoints {
		host, port, err := net.SplitHostPort(endpoint)
		if err != nil || port == "" || strings.ContainsAny(endpoint, "/, ") {
			return nil, invalid("the endpoint %q is not HOST:PORT", endpoint)
		}
		if config.Token != "" && config.TLS == nil && host != "localhost" && !net.ParseIP(host).IsLoopback() {
			return nil, invalid("Config.Token needs Config.TLS, or the token would travel to %s unencrypted", endpoint)
		}
	}
	nodes, err := newNodes(config)
	if err != nil {
		return nil, err
	}
	return &Client{nodes: nodes, timeout: cmp.Or(config.Timeout, defaultTimeout)}, nil
}

// Close closes the connections. Running and later calls, watches and mirrors fail with [ErrClosed].
func (c *Client) Close() error {
	c.nodes.close()
	return nil
}

// Rule says what a namespace stores, and how it merges concurrent writes of several regions.
type Rule = pb.Rule

// The rules of namespaces.
const (
	RuleLWW      = pb.Rule_RULE_LWW
	RuleSiblings = pb.Rule_RULE_SIBLINGS
	RuleCounter  = pb.Rule_RULE_COUNTER
	RuleBounded  = pb.Rule_RULE_BOUNDED
	RuleSet      = pb.Rule_RULE_SET
	RuleMap      = pb.Rule_RULE_MAP
	RuleFlag     = pb.Rule_RULE_FLAG
	RuleMax      = pb.Rule_RULE_MAX
	RuleMin      = pb.Rule_RULE_MIN
	RuleJSON     = pb.Rule_RULE_JSON
)

// CreateNamespace creates a namespace, or fails with [ErrNamespaceExists].
func (c *Client) CreateNamespace(ctx context.Context, name string, rule Rule) error {
	id := c.NewRequestID()
	request := &pb.CreateNamespaceRequest{Namespace: &pb.Namespace{Name: name, Rule: rule}, RequestId: id.proto()}
	method := pb.NamespaceService_CreateNamespace_FullMethodName
	if err := c.call(ctx, method, request, &pb.CreateNamespaceResponse{}); err != nil {
		return err.ofWrite(id)
	}
	return nil
}

// Namespace reads and writes the keys of one namespace. It is cheap to make, also for each web request.
type Namespace struct {
	client      *Client
	name        string
	session     *Session
	consistency Consistency
}

// Namespace returns a handle, without checking that the namespace exists. Every cluster has "default".
func (c *Client) Namespace(name string) *Namespace {
	return &Namespace{client: c, name: name}
}

// WithSession returns a handle whose calls see everything that the session has seen, and add to it.
func (n *Namespace) WithSession(session *Session) *Namespace {
	handle := *n
	handle.session = session
	return &handle
}

// WithConsistency returns a handle that reads at this level.
func (n *Namespace) WithConsistency(level Consistency) *Namespace {
	handle := *n
	handle.consistency = level
	return &handle
}

// Consistency says how recent a read must be. The zero value is [Linearizable].
type Consistency struct{ proto *pb.ReadConsistency }

var (
	// Linearizable reads see every write that this region has acknowledged.
	Linearizable = Consistency{}
	// Global reads see every write that the key's home has acknowledged. The namespace must have a home.
	Global = Consistency{&pb.ReadConsistency{Level: &pb.ReadConsistency_Global{Global: &pb.Global{}}}}
	// Causal reads see everything that the session has seen, and need no majority.
	Causal = Consistency{&pb.ReadConsistency{Level: &pb.ReadConsistency_Causal{Causal: &pb.Causal{}}}}
	// Local reads see whatever one node has.
	Local = Consistency{&pb.ReadConsistency{Level: &pb.ReadConsistency_Local{Local: &pb.Local{}}}}
)

// MaxStaleness reads see every write that this region had acknowledged that long ago.
func MaxStaleness(age time.Duration) Consistency {
	return Consistency{&pb.ReadConsistency{Level: &pb.ReadConsistency_MaxStaleness{MaxStaleness: durationpb.New(age)}}}
}
