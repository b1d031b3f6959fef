// The nodes of a region, and the choice among them.

package tombolo

import (
	"context"
	"math"
	"math/rand/v2"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/keepalive"
)

// How long other nodes are preferred to one that has failed.
const avoidFor = 5 * time.Second

type nodes struct {
	options []grpc.DialOption
	// Whether calls must not share a stream.
	hasSeparateCalls bool

	mutex   sync.Mutex
	all     []*node
	retired map[*connection]bool
	closed  bool
}

type node struct {
	address  string
	current  *connection
	failedAt time.Time
	// Chooses among the addresses of its name.
	dials             atomic.Int64
	hasOtherAddresses atomic.Bool
}

type bearer string

// Connect has checked this.
func (b bearer) RequireTransportSecurity() bool { return false }

func (b bearer) GetRequestMetadata(context.Context, ...string) (map[string]string, error) {
	return map[string]string{"authorization": "Bearer " + string(b)}, nil
}

func dialOptions(config Config) []grpc.DialOption {
	transport := insecure.NewCredentials()
	if config.TLS != nil {
		transport = credentials.NewTLS(config.TLS)
	}
	options := []grpc.DialOption{
		grpc.WithTransportCredentials(transport),
		// gRPC then repeats only what no server has processed, so an error tells whether its attempt was sent.
		grpc.WithDisableRetry(),
		// HTTPS_PROXY is meant for the internet.
		grpc.WithNoProxy(),
		// By default, a node that is back is noticed after up to two minutes.
		grpc.WithConnectParams(grpc.ConnectParams{
			Backoff:           backoff.Config{BaseDelay: 50 * time.Millisecond, Multiplier: 2, Jitter: 0.2, MaxDelay: time.Second},
			MinConnectTimeout: 5 * time.Second,
		}),
		// The servers limit their replies, but to more than gRPC's 4 MiB.
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(math.MaxInt32)),
	}
	if config.Token != "" {
		options = append(options, grpc.WithPerRPCCredentials(bearer(config.Token)))
	}
	return append(options, config.DialOptions...)
}

func newNodes(config Config, endpoints []string) (*nodes, error) {
	n := &nodes{options: dialOptions(config), retired: map[*connection]bool{}}
	// An interceptor would not see the calls in a stream.
	n.hasSeparateCalls = config.SeparateCalls || len(config.DialOptions) > 0
	for _, address := range endpoints {
		node := &node{address: address}
		if err := n.dial(node); err != nil {
			n.close()
			return nil, invalid("cannot use the endpoint %q: %v", address, err)
		}
		n.all = append(n.all, node)
	}
	return n, nil
}

// dial gives the node a new connection. With "passthrough", each reconnection looks up the name again.
func (n *nodes) dial(node *node) error {
	conn, target := &connection{node: node}, "passthrough:///"+node.address
	conn.shared.isOff.Store(n.hasSeparateCalls)
	// Before the user's options, which may replace them.
	own := []grpc.DialOption{
		grpc.WithContextDialer(conn.dialMetered),
		// Finds a dead connection even if every call gives up too early to tell.
		grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: 10 * time.Second, Timeout: 10 * time.Second}),
	}
	// A ping would wait behind the request, so an idle connection is closed instead.
	ofUploads := []grpc.DialOption{
		grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) { return node.dialAddress(ctx, 0) }),
		grpc.WithIdleTimeout(10 * time.Second),
	}
	var err error
	if conn.ClientConn, err = grpc.NewClient(target, slices.Concat(own, n.options)...); err != nil {
		return err
	}
	if conn.uploads, err = grpc.NewClient(target, slices.Concat(ofUploads, n.options)...); err != nil {
		conn.ClientConn.Close()
		return err
	}
	node.current = conn
	return nil
}

// awaitHandshake waits until any node is connected or all have failed, so that no call picks a frozen node while others are
// about to answer. It leaves half of the time for an attempt, which finds out what is wrong.
func (n *nodes) awaitHandshake(ctx context.Context, limit time.Duration) {
	if len(n.all) == 1 || n.isAnyReady() {
		return
	}
	if deadline, hasOne := ctx.Deadline(); hasOne {
		limit = min(limit, time.Until(deadline))
	}
	ctx, cancel := context.WithTimeout(ctx, limit/2)
	defer cancel()
	conns := n.acquireAll()
	results := make(chan connectivity.State, len(conns))
	for _, conn := range conns {
		go func() {
			defer n.release(conn)
			conn.Connect()
			state := conn.GetState()
			for (state == connectivity.Idle || state == connectivity.Connecting) && conn.WaitForStateChange(ctx, state) {
				state = conn.GetState()
			}
			results <- state
		}()
	}
	for range conns {
		if <-results == connectivity.Ready {
			return
		}
	}
}

func (n *nodes) isAnyReady() bool {
	n.mutex.Lock()
	defer n.mutex.Unlock()
	return slices.ContainsFunc(n.all, func(node *node) bool { return node.current.GetState() == connectivity.Ready })
}

// acquire returns the connection of the best node, or nil after close. A node that is connected beats one that is not,
// so a frozen node gets no calls until it answers a handshake. Then a node beats one that has failed recently.
// Among equals, the attempts of a call take turns, from a random node on.
func (n *nodes) acquire(previous *node) *connection {
	n.mutex.Lock()
	defer n.mutex.Unlock()
	if n.closed {
		return nil
	}
	first := rand.IntN(len(n.all))
	for i, node := range n.all {
		if node == previous {
			first = i + 1
		}
	}
	var best *connection
	bestRank := math.MaxInt
	for i := range n.all {
		node, rank := n.all[(first+i)%len(n.all)], 0
		if node.current.GetState() != connectivity.Ready {
			node.current.Connect()
			rank += 2
		}
		if time.Since(node.failedAt) < avoidFor {
			rank++
		}
		if rank < bestRank {
			best, bestRank = node.current, rank
		}
	}
	best.users++
	return best
}

// acquireAll returns the connection of each node.
func (n *nodes) acquireAll() (all []*connection) {
	n.mutex.Lock()
	defer n.mutex.Unlock()
	for _, node := range n.all {
		node.current.users++
		all = append(all, node.current)
	}
	return all
}

func (n *nodes) release(conn *connection) {
	n.mutex.Lock()
	defer n.mutex.Unlock()
	conn.users--
	n.closeIfUnused(conn)
}

func (n *nodes) closeIfUnused(conn *connection) {
	if n.retired[conn] && conn.users == 0 {
		delete(n.retired, conn)
		go conn.Close() // It can wait for the network.
	}
}

func (n *nodes) markFailed(node *node) {
	n.mutex.Lock()
	defer n.mutex.Unlock()
	node.failedAt = time.Now()
}

// markSilent replaces a connection that has not answered. It replaces the others too, because a NAT that has forgotten
// one has probably forgotten all. Running calls keep their connections.
func (n *nodes) markSilent(conn *connection) {
	n.mutex.Lock()
	defer n.mutex.Unlock()
	conn.node.failedAt = time.Now()
	if n.closed || conn != conn.node.current {
		return
	}
	for _, node := range n.all {
		if old := node.current; n.dial(node) == nil {
			n.retired[old] = true
			n.closeIfUnused(old)
		}
	}
}

func (n *nodes) isClosed() bool {
	n.mutex.Lock()
	defer n.mutex.Unlock()
	return n.closed
}

func (n *nodes) close() {
	n.mutex.Lock()
	defer n.mutex.Unlock()
	n.closed = true
	for _, node := range n.all {
		node.current.Close()
	}
	for conn := range n.retired {
		conn.Close()
	}
}
