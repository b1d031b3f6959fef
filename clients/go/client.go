// Package tombolo is a client for a Tombolo cluster.
//
// A [Client] retries failed calls on other nodes and in other regions, and each write takes effect at most once. Keys are
// strings, which may hold any bytes. Everything except a [Tx] and [Hits] is safe for concurrent use.
package tombolo

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"net"
	"strings"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/protobuf/types/known/durationpb"

	pb "tombolo.example/tombolo/tombolov1"
)

const (
	defaultTimeout = 10 * time.Second
	// A region recognizes a repeated write for this long.
	maxTimeout = 10 * time.Minute
)

// Config says how to reach a cluster.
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
	// Regions replaces Endpoints for a client that fails over between regions. It prefers the first.
	Regions []Region
}

// Client has the connections to a cluster. A program needs only one.
type Client struct {
	// Those of the first region.
	nodes *nodes
	// Nil without Config.Regions.
	regions *regions
	// The name of the region of nodes, once a lock has needed it.
	regionName atomic.Pointer[string]

	held    heldNamespaces
	ids     requestIDs
	budget  budget
	timeout time.Duration
}

// Connect returns a client without waiting for a node, so it fails only if the configuration is invalid.
func Connect(config Config) (*Client, error) {
	config.Token = strings.TrimSpace(config.Token)
	switch {
	case len(config.Endpoints) > 0 && len(config.Regions) > 0:
		return nil, invalid("Config.Regions cannot be combined with Config.Endpoints")
	case config.Timeout < 0 || config.Timeout > maxTimeout:
		return nil, invalid("Config.Timeout is %v, but must be between 0 and %v", config.Timeout, maxTimeout)
	case strings.ContainsFunc(config.Token, func(r rune) bool { return r <= ' ' || r > '~' }):
		return nil, invalid("Config.Token has characters that no token has")
	}
	config.Timeout = cmp.Or(config.Timeout, defaultTimeout)
	if len(config.Regions) == 0 {
		return connectRegion(config, config.Endpoints)
	}
	client := &Client{regions: &regions{timeout: config.Timeout, policies: map[string]*knownPolicy{}, detours: map[string]*detour{}}, timeout: config.Timeout}
	for _, listed := range config.Regions {
		if _, err := client.Region(listed.Name); err == nil || listed.Name == "" {
			client.Close()
			return nil, invalid("Config.Regions needs a name of its own for each region, not %q", listed.Name)
		}
		own, err := connectRegion(config, listed.Endpoints)
		if err != nil {
			client.Close()
			return nil, err
		}
		client.regions.all = append(client.regions.all, &region{name: listed.Name, client: own, avoided: map[string]time.Time{}})
	}
	client.nodes = client.regions.all[0].client.nodes
	return client, nil
}

func connectRegion(config Config, endpoints []string) (*Client, error) {
	if len(endpoints) == 0 {
		return nil, invalid("Endpoints is empty")
	}
	for _, endpoint := range endpoints {
		host, port, err := net.SplitHostPort(endpoint)
		if err != nil || port == "" || strings.ContainsAny(endpoint, "/, ") {
			return nil, invalid("the endpoint %q is not HOST:PORT", endpoint)
		}
		if config.Token != "" && config.TLS == nil && host != "localhost" && !net.ParseIP(host).IsLoopback() {
			return nil, invalid("Config.Token needs Config.TLS, or the token would travel to %s unencrypted", endpoint)
		}
	}
	nodes, err := newNodes(config, endpoints)
	if err != nil {
		return nil, err
	}
	return &Client{nodes: nodes, timeout: config.Timeout}, nil
}

// Close closes the connections. Running and later calls, watches and mirrors fail with [ErrClosed].
func (c *Client) Close() error {
	if c.regions == nil {
		c.nodes.close()
		return nil
	}
	for _, region := range c.regions.all {
		region.client.nodes.close()
	}
	return nil
}

// Ready returns nil as soon as a node of any region says that it can serve requests. It needs no grants. For a readiness
// probe, give it a context that ends before the probe does.
func (c *Client) Ready(ctx context.Context) (err error) {
	if c.regions != nil {
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		answers := make(chan error, len(c.regions.all))
		for _, region := range c.regions.all {
			go func() { answers <- region.client.Ready(ctx) }()
		}
		for range c.regions.all {
			if err = <-answers; err == nil {
				break
			}
		}
		return err
	}
	if err := c.call(ctx, pingMethod, &grpc_health_v1.HealthCheckRequest{}, &grpc_health_v1.HealthCheckResponse{}); err != nil {
		return err.ofRead()
	}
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

// EnsureNamespace returns a handle for a namespace, and creates the namespace if it is missing. If it exists, one region is
// enough, so a program also starts while the catalog's home is down. With another rule, the error is [ErrNamespaceExists].
func (c *Client) EnsureNamespace(ctx context.Context, name string, rule Rule) (*Namespace, error) {
	ctx, cancel := context.WithTimeout(ctx, c.timeout)
	defer cancel()
	n := c.Namespace(name)
	found, err := n.rule(ctx, false)
	if errors.Is(err, ErrNamespaceNotFound) {
		if found, err = rule, c.CreateNamespace(ctx, name, rule); errors.Is(err, ErrNamespaceExists) {
			found, err = n.rule(ctx, false)
		}
	}
	if err == nil && found != cmp.Or(rule, RuleLWW) && found != rule {
		err = refused(codes.AlreadyExists, ErrNamespaceExists, "the namespace %q has %v, not %v", name, found, rule)
	}
	if err != nil {
		return nil, err
	}
	return n, nil
}

// rule needs no majority of the catalog's shard if isLocal.
func (n *Namespace) rule(ctx context.Context, isLocal bool) (Rule, error) {
	request, reply := &pb.GetNamespaceRequest{Name: n.name, Local: isLocal}, &pb.GetNamespaceResponse{}
	if regions := n.client.regions; regions != nil {
		// Unlike a call, it does not wait for a region that is down before it asks the next.
		if namespace, err := regions.refresh(ctx, n.name, nil); err == nil {
			return namespace.Rule, nil
		} else if !err.retry {
			return 0, err.Error
		}
	}
	if err := n.client.call(ctx, pb.NamespaceService_GetNamespace_FullMethodName, request, reply); err != nil {
		return 0, err.ofRead()
	}
	return reply.Namespace.GetRule(), nil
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
