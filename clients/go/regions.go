// The regions of a client that has several: which are down, and the policies that they have returned.
//
// A region that is down is used only if no other can serve a call. It is probed in the background, so that no call waits
// to learn whether it is back.

package tombolo

import (
	"cmp"
	"context"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc/codes"

	pb "tombolo.example/tombolo/tombolov1"
)

const (
	getClusterMethod = "/tombolo.v1.ClusterService/GetCluster"
	probeInterval    = 2 * time.Second
	// The age at which a policy is read again in the background, and at which calls wait for that.
	policyRefreshAge, policyMaxAge = 3 * time.Second, 10 * time.Second
	// How long a region may be silent before the next one is asked for a policy, too.
	askNextAfter = 250 * time.Millisecond
	// The longest wait for a policy if there is something else to go by: an old one, or a refusal.
	maxOptionalWait = time.Second
)

// Region names the nodes of one region for [Config.Regions].
type Region struct {
	Name string
	// Endpoints are as in [Config].
	Endpoints []string
}

type regions struct {
	// In the order of preference.
	all     []*region
	timeout time.Duration

	// It also guards the fields of each region.
	mutex     sync.Mutex
	clusterID string
	policies  map[string]*knownPolicy
	// The latest detour of each namespace.
	detours map[string]*detour
}

type region struct {
	name   string
	client *Client

	isConfirmed bool
	// While the region is down: the time of its next probe.
	probeAt time.Time
	// By namespace: until when the region is the last resort.
	avoided  map[string]time.Time
	checking *job[*failure]
	doubting *job[bool]
}

type knownPolicy struct {
	namespace *pb.Namespace
	// A failover has no version, so only the same region is sure not to name a former home.
	source  *region
	readAt  time.Time
	reading *job[policyResult]
}

type policyResult struct {
	namespace *pb.Namespace
	source    *region
	err       *failure
}

// job is work that concurrent calls share. It does not end with any of them.
type job[T any] struct {
	done   chan struct{}
	result T
}

func startJob[T any](work func() T) *job[T] {
	j := &job[T]{done: make(chan struct{})}
	go func() {
		defer close(j.done)
		j.result = work()
	}()
	return j
}

func (j *job[T]) wait(ctx context.Context) (result T, isDone bool) {
	select {
	case <-j.done:
		return j.result, true
	case <-ctx.Done():
		return result, false
	}
}

// Region returns a client for only one of the [Config.Regions]. It shares the connections of this one.
func (c *Client) Region(name string) (*Client, error) {
	if c.regions != nil {
		if at := slices.IndexFunc(c.regions.all, func(r *region) bool { return r.name == name }); at >= 0 {
			return c.regions.all[at].client, nil
		}
	}
	return nil, invalid("the region %q is not in Config.Regions", name)
}

// rank is lower for a region that is better for a namespace.
func (rs *regions) rank(r *region, namespace string) (rank int) {
	rs.mutex.Lock()
	defer rs.mutex.Unlock()
	if !r.probeAt.IsZero() {
		return rankDown
	}
	if time.Now().Before(r.avoided[namespace]) {
		return rankAvoided
	}
	return 0
}

const rankAvoided, rankDown = 1, 2

func (rs *regions) markDown(r *region) {
	rs.mutex.Lock()
	defer rs.mutex.Unlock()
	if r.probeAt.IsZero() {
		r.probeAt = time.Now().Add(probeInterval)
	}
}

func (rs *regions) avoid(r *region, namespace string) {
	rs.mutex.Lock()
	defer rs.mutex.Unlock()
	r.avoided[namespace] = time.Now().Add(avoidFor)
}

// probe starts the probes that are due. Unlike the list of nodes, a namespace cannot be read without a majority.
func (rs *regions) probe(namespace string) {
	rs.mutex.Lock()
	defer rs.mutex.Unlock()
	for _, r := range rs.all {
		if r.probeAt.IsZero() || time.Now().Before(r.probeAt) {
			continue
		}
		r.probeAt = time.Now().Add(probeInterval)
		go func() {
			ctx, cancel := context.WithTimeout(context.Background(), probeInterval)
			defer cancel()
			if err := rs.read(ctx, r, cmp.Or(namespace, "default")).err; err == nil || !err.retry {
				rs.mutex.Lock()
				defer rs.mutex.Unlock()
				r.probeAt = time.Time{}
			}
		}()
	}
}

// confirm returns nil if the region has once answered under its name.
func (rs *regions) confirm(ctx context.Context, r *region) *failure {
	rs.mutex.Lock()
	isConfirmed := r.isConfirmed
	rs.mutex.Unlock()
	if isConfirmed {
		return nil
	}
	return rs.check(ctx, r)
}

// check asks all nodes of a region at once. If none answers, the region is down, even if ctx has ended before.
func (rs *regions) check(ctx context.Context, r *region) *failure {
	rs.mutex.Lock()
	if r.checking == nil {
		r.checking = startJob(func() *failure {
			cluster, err := r.client.nodes.askAll(rs.checkLimit(), 0)
			if err != nil && err.retry {
				rs.markDown(r)
			}
			rs.mutex.Lock()
			defer rs.mutex.Unlock()
			if r.checking = nil; err != nil {
				return err
			}
			if cluster.Region != r.name || cmp.Or(rs.clusterID, cluster.ClusterId) != cluster.ClusterId {
				text := "its endpoints belong to the region %q of the cluster %q"
				return &failure{Error: refused(codes.InvalidArgument, "", text, cluster.Region, cluster.ClusterId)}
			}
			r.isConfirmed, rs.clusterID = true, cluster.ClusterId
			return nil
		})
	}
	checking := r.checking
	rs.mutex.Unlock()
	err, isDone := checking.wait(ctx)
	if !isDone {
		err = silence()
	}
	return err.in(r)
}

func (rs *regions) checkLimit() time.Duration {
	return min(probeInterval, max(rs.timeout/5, 2*minSilence))
}

// doubt follows an unanswered attempt. The region is down if no node answers, or if the nodes lack a majority for as long
// as an election may take. A call with a short deadline thus helps the later ones.
func (rs *regions) doubt(ctx context.Context, r *region, namespace string) {
	rs.mutex.Lock()
	if r.doubting == nil {
		r.doubting = startJob(func() bool {
			if rs.check(context.Background(), r) == nil {
				ctx, cancel := context.WithTimeout(context.Background(), rs.checkLimit())
				defer cancel()
				if err := rs.read(ctx, r, cmp.Or(namespace, "default")).err; err != nil && err.retry && err.Code != codes.ResourceExhausted {
					rs.markDown(r)
				}
			}
			rs.mutex.Lock()
			defer rs.mutex.Unlock()
			r.doubting = nil
			return true
		})
	}
	doubting := r.doubting
	rs.mutex.Unlock()
	doubting.wait(ctx)
}

// askAll returns the first answer of the nodes. It fails if one that answers within linger after that has another region.
func (n *nodes) askAll(limit, linger time.Duration) (*pb.GetClusterResponse, *failure) {
	ctx, cancel := context.WithTimeout(context.Background(), limit)
	defer cancel()
	type answer struct {
		cluster *pb.GetClusterResponse
		err     error
	}
	conns := n.acquireAll()
	answers := make(chan answer, len(conns))
	for _, conn := range conns {
		go func() {
			defer n.release(conn)
			cluster := &pb.GetClusterResponse{}
			err := conn.Invoke(ctx, getClusterMethod, &pb.GetClusterRequest{}, cluster)
			if err == nil {
				conn.markReply(cluster)
			} else if ctx.Err() == context.DeadlineExceeded {
				n.markSilent(conn)
			}
			answers <- answer{cluster, err}
		}()
	}
	var first *pb.GetClusterResponse
	var last *failure
	for range conns {
		switch answer := <-answers; {
		case answer.err != nil:
			// An answer tells more than a failed connection.
			if f := classify(answer.err, false); last == nil || last.retry {
				last = &f
			}
		case first == nil:
			first = answer.cluster
			defer time.AfterFunc(linger, cancel).Stop()
		case first.Region != answer.cluster.Region:
			text := "the endpoints must belong to one region, but answer for %s and %s"
			return nil, &failure{Error: refused(codes.InvalidArgument, "", text, first.Region, answer.cluster.Region)}
		}
	}
	if first != nil {
		return first, nil
	}
	if n.isClosed() {
		return nil, &failure{Error: &Error{Code: codes.Canceled, Message: "the client is closed", cause: ErrClosed}}
	}
	return nil, last
}

func silence() *failure {
	return &failure{Error: &Error{Code: codes.DeadlineExceeded, Message: "no answer"}, retry: true}
}

// in returns a copy whose message names the region, or nil for nil.
func (f *failure) in(r *region) *failure {
	if f == nil {
		return nil
	}
	named, err := *f, *f.Error
	err.Outcome, named.Error = NotApplied, &err
	if prefix := "region " + r.name + ": "; !strings.HasPrefix(err.Message, prefix) {
		err.Message = prefix + err.Message
	}
	return &named
}

// policy returns a namespace with its policy, from the cache if that is recent.
func (rs *regions) policy(ctx context.Context, name string) (*pb.Namespace, *failure) {
	var known knownPolicy
	rs.mutex.Lock()
	if cached := rs.policies[name]; cached != nil {
		known = *cached
	}
	rs.mutex.Unlock()
	switch age := time.Since(known.readAt); {
	case known.namespace == nil:
		return rs.refresh(ctx, name, nil)
	case age >= policyMaxAge:
		ctx, cancel := optional(ctx)
		defer cancel()
		if namespace, err := rs.refresh(ctx, name, nil); err == nil || !err.retry {
			return namespace, err
		}
	case age >= policyRefreshAge:
		rs.startReading(name, nil)
	}
	return known.namespace, nil
}

// optional bounds the wait for a policy that the call can do without.
func optional(ctx context.Context) (context.Context, context.CancelFunc) {
	wait := maxOptionalWait
	if deadline, hasOne := ctx.Deadline(); hasOne {
		wait = min(wait, time.Until(deadline)/3)
	}
	return context.WithTimeout(ctx, wait)
}

// refresh reads a policy, or joins a read that runs. It asks the region first, unless that is nil, before the others.
func (rs *regions) refresh(ctx context.Context, name string, first *region) (*pb.Namespace, *failure) {
	result, isDone := rs.startReading(name, first).wait(ctx)
	if !isDone {
		result.err = silence()
		result.err.Message = "no region has returned the policy of the namespace " + name
	} else if result.err != nil {
		result.err = result.err.in(result.source)
	}
	return result.namespace, result.err
}

func (rs *regions) startReading(name string, first *region) *job[policyResult] {
	rs.mutex.Lock()
	defer rs.mutex.Unlock()
	known := cmp.Or(rs.policies[name], &knownPolicy{})
	if rs.policies[name] = known; known.reading != nil {
		return known.reading
	}
	first = cmp.Or(first, known.source)
	known.reading = startJob(func() policyResult {
		result := rs.firstReply(name, first)
		rs.mutex.Lock()
		defer rs.mutex.Unlock()
		found, old := result.namespace, known.namespace
		switch known.reading = nil; {
		case result.err != nil && (old == nil || result.err.Code == codes.NotFound):
			delete(rs.policies, name)
		case result.err != nil:
		// The region lags.
		case old != nil && cmp.Or(cmp.Compare(found.Id, old.Id), cmp.Compare(found.PolicyVersion, old.PolicyVersion)) < 0:
			result.namespace, known.readAt = old, time.Now()
		default:
			known.namespace, known.source, known.readAt = found, result.source, time.Now()
		}
		return result
	})
	return known.reading
}

// firstReply also asks the other regions after a refusal, because its region may only lag.
func (rs *regions) firstReply(name string, first *region) (failed policyResult) {
	ctx, cancel := context.WithTimeout(context.Background(), rs.timeout)
	defer cancel()
	waiting := slices.Clone(rs.all)
	if at := slices.Index(waiting, first); at > 0 {
		waiting = slices.Insert(slices.Delete(waiting, at, at+1), 0, first)
	}
	slices.SortStableFunc(waiting, func(a, b *region) int { return rs.rank(a, name) - rs.rank(b, name) })
	results := make(chan policyResult, len(waiting))
	for left := len(waiting); left > 0; {
		var asked *region
		var askNext <-chan time.Time
		if len(waiting) > 0 {
			asked, waiting, askNext = waiting[0], waiting[1:], time.After(askNextAfter)
			go func() { results <- rs.read(ctx, asked, name) }()
		}
		select {
		case <-askNext:
			// So no call needs to find out that it is down.
			go rs.check(ctx, asked)
		case result := <-results:
			if left--; result.err == nil {
				return result
			}
			if failed.err == nil || failed.err.retry {
				if failed = result; !failed.err.retry {
					defer time.AfterFunc(maxOptionalWait, cancel).Stop()
				}
			}
		}
	}
	return failed
}

func (rs *regions) read(ctx context.Context, r *region, name string) policyResult {
	if err := rs.confirm(ctx, r); err != nil {
		return policyResult{source: r, err: err}
	}
	request, reply := &pb.GetNamespaceRequest{Name: name}, &pb.GetNamespaceResponse{}
	if err := r.client.call(ctx, pb.NamespaceService_GetNamespace_FullMethodName, request, reply); err != nil {
		return policyResult{source: r, err: &failure{Error: err, retry: err.cause != ErrClosed && (err.cause != nil || !isRefusal(err.Code))}}
	}
	return policyResult{namespace: cmp.Or(reply.Namespace, &pb.Namespace{}), source: r}
}
