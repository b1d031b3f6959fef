// The region of each attempt of one call.
//
// A call leaves a region that refuses it, in which no node answers, or that has failed for a part of the timeout. It then
// takes the best region that it has not tried. After the last one, it pauses and starts over.
//
// Invariants:
//   - A key is sent only to a listed region that has confirmed its name, and that the policy named as a holder.
//   - After an unknown outcome, a write that is unsafe to execute twice is sent only to the same region.

package tombolo

import (
	"bytes"
	"cmp"
	"context"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	pb "tombolo.example/tombolo/tombolov1"
)

// purpose is what a call needs from its region.
type purpose struct {
	// Empty if any region can serve the call.
	namespace string
	key       []byte
	// Whether it is best sent to the home of the key.
	prefersHome, isWrite, isConditional bool
	// Whether it waits for a session, which another holder may have caught up with.
	mayWaitElsewhere bool
}

func purposeOf(request proto.Message) purpose {
	read := func(namespace string, key []byte, level *pb.ReadConsistency, session []byte) purpose {
		isLatest := level == nil || level.GetGlobal() != nil
		return purpose{namespace: namespace, key: key, prefersHome: isLatest, mayWaitElsewhere: !isLatest && len(session) > 0}
	}
	switch r := request.(type) {
	case *pb.GetRequest:
		return read(r.Namespace, r.Key, r.Consistency, r.SessionToken)
	case *pb.BatchGetRequest:
		return read(r.Namespace, r.Keys[0], r.Consistency, r.SessionToken)
	case *pb.ScanRequest:
		return read(r.Namespace, r.Prefix, r.Consistency, r.SessionToken)
	case *pb.QueryRequest:
		return read(r.Namespace, r.Tag, r.Consistency, r.SessionToken)
	case *pb.ListIndexesRequest:
		return purpose{namespace: r.Name}
	case *pb.WatchRequest:
		return purpose{namespace: r.Namespace}
	case *pb.TouchRequest:
		return purpose{namespace: r.Namespace, key: r.Key, prefersHome: true, isWrite: true}
	case *deletionStep:
		if len(r.key) == 0 {
			return read(r.Namespace, r.Prefix, nil, r.SessionToken)
		}
		return purpose{namespace: r.Namespace, key: r.key, prefersHome: true, isWrite: true}
	case *pb.CommitRequest:
		p := purpose{namespace: r.Namespace, prefersHome: true, isWrite: true, isConditional: len(r.Checks) > 0}
		if len(r.Writes) > 0 {
			p.key = r.Writes[0].Key
		} else {
			p.key = r.Checks[0].Key
		}
		return p
	}
	return purpose{}
}

type trip struct {
	purpose
	regions *regions
	policy  *pb.Namespace
	current *region
	// The regions that the call has left since its last pause, and why it has left the last one.
	tried   []*region
	failure *failure
	// The first failure in the current region.
	failingSince time.Time
	// If set, the attempts in the current region end then, to leave time for another region.
	leaveAt time.Time
	// The region of the first attempt that may have been applied, and whether the write has gone to another since.
	doubted  *region
	hasMoved bool
	pauses   pauses
	// The detour in which this write runs, and the detour that ends if it succeeds in the first holder.
	detour, leftDetour *detour
}

func (rs *regions) newTrip(request proto.Message) *trip {
	if rs == nil {
		return nil
	}
	return &trip{purpose: purposeOf(request), regions: rs, pauses: pauses{first: 20 * time.Millisecond, last: time.Second}}
}

// home returns the name of the only region that writes the call's key, if there is one.
func (t *trip) home() (name string) {
	longest := -1
	for _, home := range t.policy.GetPolicy().GetWrites().GetHomes() {
		if t.prefersHome && bytes.HasPrefix(t.key, home.Prefix) && len(home.Prefix) > longest {
			name, longest = home.Region, len(home.Prefix)
		}
	}
	return name
}

func holds(namespace *pb.Namespace, r *region) bool {
	holders := namespace.GetPolicy().GetRegions()
	return holders == nil || holders.All || slices.Contains(holders.Names, r.name)
}

// isPinned reports whether a write may have been applied that another region must not execute again. A duplicate on a
// bounded counter cannot always be reverted, and without a home, another region evaluates checks on other data.
func (t *trip) isPinned() bool {
	return t.doubted != nil && (t.policy.GetRule() == RuleBounded || t.isConditional && t.home() == "")
}

// candidates returns the regions that can serve the call, the home first.
func (t *trip) candidates() (found []*region) {
	home := t.home()
	needsHome := t.isWrite && home != "" && t.policy.Policy.Writes.Elsewhere == pb.Elsewhere_ELSEWHERE_REFUSE
	for _, r := range t.regions.all {
		switch {
		case !holds(t.policy, r) || t.isPinned() && r != t.doubted:
		case r.name == home:
			found = slices.Insert(found, 0, r)
		case !needsHome:
			found = append(found, r)
		}
	}
	return found
}

// best returns nil if all candidates have been tried. The home is not avoided, because the others would only forward to it.
func (t *trip) best() (best *region, bestRank int) {
	for _, r := range t.candidates() {
		rank := t.regions.rank(r, t.namespace)
		if rank == rankAvoided && r.name == t.home() {
			rank = 0
		}
		if r != t.current && !slices.Contains(t.tried, r) && (best == nil || rank < bestRank) {
			best, bestRank = r, rank
		}
	}
	return best, bestRank
}

func (t *trip) hasAlternative() bool {
	best, rank := t.best()
	return best != nil && rank != rankDown
}

// choose sets the region of the next attempts. It returns nil after a final failure, or when ctx has ended.
func (t *trip) choose(ctx context.Context) (*region, *failure) {
	t.regions.probe(t.namespace)
	for hasRefreshed := false; ctx.Err() == nil; {
		var err *failure
		if t.namespace != "" {
			var policy *pb.Namespace
			policy, err = t.regions.policy(ctx, t.namespace)
			t.policy = cmp.Or(policy, t.policy)
		}
		switch best, _ := t.best(); {
		case err != nil:
			if err.retry {
				sleep(ctx, t.pauses.next())
			}
		case best != nil:
			best = t.unlessDetoured(ctx, best)
			t.trackWrite(best)
			if err = t.regions.confirm(ctx, best); err == nil {
				t.current, t.hasMoved = best, t.hasMoved || t.doubted != nil && t.doubted != best
				return best, nil
			}
			t.tried = append(t.tried, best)
		case len(t.candidates()) > 0:
			sleep(ctx, t.pauses.next())
			t.tried = nil
		case hasRefreshed:
			return nil, t.refusal()
		default:
			// The refusal is final, so the cached policy may need a correction.
			t.refresh(ctx, nil)
			hasRefreshed = true
		}
		if err != nil && !err.retry {
			return nil, err
		}
		t.failure = cmp.Or(t.failure, err)
	}
	return nil, t.failure
}

// unlessDetoured returns the region of the namespace's detour while that works and best lacks its writes, or else best.
// A home has all writes of its keys, so only calls without one need detours.
func (t *trip) unlessDetoured(ctx context.Context, best *region) *region {
	d := t.regions.detourOf(t.namespace)
	if d == nil || d.region == best || t.home() != "" {
		return best
	}
	isUntried := slices.Contains(t.candidates(), d.region) && !slices.Contains(t.tried, d.region)
	if !isUntried || t.regions.rank(d.region, t.namespace) > t.regions.rank(best, t.namespace) || d.ends(ctx, best) {
		return best
	}
	return d.region
}

// trackWrite lets the namespace's detour follow a write to its region.
func (t *trip) trackWrite(r *region) {
	t.endWrite()
	// Only this call moves to the rights of a counter.
	seeksRights := t.failure != nil && t.failure.Reason == "RIGHTS_UNAVAILABLE"
	if !t.isWrite || t.home() != "" || seeksRights {
		return
	}
	firstHolder := slices.IndexFunc(t.regions.all, func(listed *region) bool { return holds(t.policy, listed) })
	if r == t.regions.all[firstHolder] {
		t.leftDetour = t.regions.detourOf(t.namespace)
	} else {
		t.detour = t.regions.beginDetourWrite(t.namespace, r)
	}
}

// hasWritten records the session token of a write's reply.
func (t *trip) hasWritten(token []byte) {
	switch {
	case t == nil || len(token) == 0:
	case t.detour != nil:
		t.detour.add(token)
	case t.leftDetour != nil:
		t.leftDetour.abandon()
	}
}

func (t *trip) endWrite() {
	if t != nil && t.detour != nil {
		t.detour.endWrite()
		t.detour = nil
	}
}

// refusal is the error if no listed region can serve the call. That of a server also has addresses.
func (t *trip) refusal() *failure {
	if f := t.failure; f != nil && (t.isPinned() || f.Reason == "NOT_HOLDER" || f.Reason == "NOT_HOME") {
		return f
	}
	holders := strings.Join(t.policy.GetPolicy().GetRegions().GetNames(), ",")
	err := refused(codes.FailedPrecondition, "NOT_HOLDER", "the namespace %q is held by %s, but not in Config.Regions", t.namespace, holders)
	err.Metadata = map[string]string{"holders": holders}
	if slices.ContainsFunc(t.regions.all, func(r *region) bool { return holds(t.policy, r) }) {
		err = refused(codes.FailedPrecondition, "NOT_HOME", "only the region %s may write the key, but it is not in Config.Regions", t.home())
		err.Metadata = map[string]string{"home": t.home()}
	}
	return &failure{Error: err}
}

func (t *trip) refresh(ctx context.Context, first *region) {
	ctx, cancel := optional(ctx)
	defer cancel()
	if policy, err := t.regions.refresh(ctx, t.namespace, first); err == nil {
		t.policy = policy
	}
}

// waitUntil returns the deadline of the next attempt.
func (t *trip) waitUntil(deadline time.Time) time.Time {
	if t == nil {
		return deadline
	}
	if !t.mayWaitElsewhere || !t.hasAlternative() {
		t.leaveAt = time.Time{}
	} else if t.leaveAt.IsZero() {
		t.leaveAt = deadline.Add(-time.Until(deadline) / 2)
	}
	return cmp.Or(t.leaveAt, deadline)
}

// leaves records a failed attempt, and reports whether the call leaves its region. outcome covers all attempts so far.
func (t *trip) leaves(ctx context.Context, f failure, outcome Outcome) bool {
	left := t.current
	// A write that only lacks the confirmations of other regions.
	t.hasWritten(f.sessionToken())
	if t.isWrite && outcome != NotApplied && t.doubted == nil {
		t.doubted = left
	}
	if !t.shouldLeave(ctx, f) {
		return false
	}
	t.tried, t.failure, t.current = append(t.tried, left), &f, nil
	t.failingSince, t.leaveAt = time.Time{}, time.Time{}
	switch {
	case t.namespace == "":
	case f.Reason == "NOT_HOLDER" || f.Reason == "NOT_HOME":
		t.refresh(ctx, left)
	// Another home may have taken over. Reads do not need to know.
	case t.isWrite && t.home() != "":
		t.refresh(ctx, nil)
	}
	return true
}

func (t *trip) shouldLeave(ctx context.Context, f failure) (leaves bool) {
	switch f.Reason {
	case "NOT_HOLDER", "NOT_HOME", "REGION_UNREACHABLE":
		return true
	case "RIGHTS_UNAVAILABLE":
		return t.hasAlternative()
	case "HOME_MOVING", "CONTEXT_AHEAD", "USER_LIMIT_REACHED":
		// These would be the same in another region.
		return false
	case ErrIndexNotReady:
		// The region serves all other calls, so it must not count as down.
		return false
	case "LAG_EXCEEDED", "REGION_ISOLATED", "REGION_SEEDING", "REGION_FENCED", "COUNTERS_WENT_BACK":
		leaves = f.retry || t.hasAlternative()
	case "SESSION_NOT_CAUGHT_UP":
		leaves = !t.leaveAt.IsZero()
	default:
		leaves = f.retry && !t.leaveAt.IsZero() && time.Until(t.leaveAt) < minSilence
		if !leaves {
			return t.isDown(ctx, f)
		}
	}
	if leaves {
		t.regions.avoid(t.current, t.namespace)
	}
	return leaves
}

// isDown reports whether a failure means that the whole region is down, and records it if so.
func (t *trip) isDown(ctx context.Context, f failure) bool {
	// Load that moves to another region could overload that one, too.
	if !f.retry || f.Code == codes.ResourceExhausted || f.Outcome == NotReplicated || f.Code == codes.Canceled && ctx.Err() != nil {
		return false
	}
	if t.failingSince.IsZero() {
		t.failingSince = time.Now()
	}
	// Long enough for an election. Without a reason, the attempt may only have waited, as for other regions.
	if time.Since(t.failingSince) >= min(2*firstPatience, t.regions.timeout*2/5) && f.Reason != "" {
		t.regions.markDown(t.current)
	}
	if (f.Reason == "" || f.Reason == "NO_LEADER" || f.Code == codes.DeadlineExceeded) && t.regions.rank(t.current, "") != rankDown {
		t.regions.doubt(ctx, t.current, t.namespace)
	}
	return t.regions.rank(t.current, "") == rankDown
}

// succeeded forgets the failures of a stream that works again.
func (t *trip) succeeded() {
	if t != nil {
		t.tried, t.failure, t.pauses.current = nil, nil, 0
		t.failingSince, t.leaveAt = time.Time{}, time.Time{}
	}
}

// isInDoubt reports whether an attempt may have been applied in another region than the one that has answered. Only that
// region has the attempt's result for certain.
func (t *trip) isInDoubt() bool {
	return t != nil && t.doubted != nil && (t.hasMoved || cmp.Or(t.home(), t.doubted.name) != t.doubted.name)
}

// conclude completes the error with which the call ends.
func (t *trip) conclude(err *Error) *Error {
	if t != nil && t.isPinned() && err.Outcome == Unknown {
		err.Message += "; repeat it only in the region " + t.doubted.name
		if err.Metadata == nil {
			err.Metadata = map[string]string{}
		}
		err.Metadata["repeat_in_region"] = t.doubted.name
	}
	return err
}
