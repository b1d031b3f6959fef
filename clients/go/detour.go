// Keeps a namespace's calls in the region to which a failover has led, until a preferred region has the writes that the
// client has made there.
//
// A check in the background asks the region of the detour who has these writes. A busy client always has some that are
// under way. So once the preferred region keeps up, new calls wait for the last ones.
//
// Invariants:
//   - A check ends a detour only while calls wait, no write runs, and all tokens are confirmed.
//   - One job runs at a time, and only a job removes tokens.

package tombolo

import (
	"context"
	"slices"
	"sync"
	"time"

	pb "tombolo.example/tombolo/tombolov1"
)

const (
	// The lag up to which a region keeps up, and the pause after a check that has failed.
	detourCheckTime    = 2 * time.Second
	detourPollInterval = 50 * time.Millisecond
)

type detour struct {
	region    *region
	namespace string

	mutex sync.Mutex
	// The session tokens of the writes that are not confirmed.
	tokens              [][]byte
	runningWrites       int
	callsWait, hasEnded bool
	failedAt            time.Time
	job                 *job[bool]
}

// detourOf returns nil if the namespace has none.
func (rs *regions) detourOf(namespace string) *detour {
	rs.mutex.Lock()
	defer rs.mutex.Unlock()
	if d := rs.detours[namespace]; d != nil && !d.isOver() {
		return d
	}
	return nil
}

// beginDetourWrite begins a write in a region other than the first holder. A call of endWrite must follow.
func (rs *regions) beginDetourWrite(namespace string, r *region) *detour {
	rs.mutex.Lock()
	defer rs.mutex.Unlock()
	if d := rs.detours[namespace]; d == nil || d.region != r || !d.beginWrite() {
		rs.detours[namespace] = &detour{region: r, namespace: namespace, runningWrites: 1}
	}
	return rs.detours[namespace]
}

// beginWrite returns false if the detour has ended.
func (d *detour) beginWrite() bool {
	d.mutex.Lock()
	defer d.mutex.Unlock()
	d.runningWrites++
	return !d.hasEnded
}

func (d *detour) endWrite() {
	d.mutex.Lock()
	defer d.mutex.Unlock()
	d.runningWrites--
}

func (d *detour) add(token []byte) {
	d.mutex.Lock()
	defer d.mutex.Unlock()
	if d.tokens = append(d.tokens, token); len(d.tokens) >= maxTokens {
		d.startJob(func() *Error {
			_, err := d.join(time.Now().Add(detourCheckTime))
			return err
		})
	}
}

// abandon follows a write that has gone elsewhere, because the detour's region has failed.
func (d *detour) abandon() {
	d.mutex.Lock()
	defer d.mutex.Unlock()
	d.hasEnded = true
}

func (d *detour) isOver() bool {
	d.mutex.Lock()
	defer d.mutex.Unlock()
	return d.hasEnded
}

// ends reports whether calls may return to the preferred region. It waits only for the end of a check that is about to succeed.
func (d *detour) ends(ctx context.Context, preferred *region) bool {
	d.mutex.Lock()
	if time.Since(d.failedAt) >= detourCheckTime {
		d.startJob(func() *Error { return d.check(preferred.name) })
	}
	running := d.job
	mustWait := d.callsWait && running != nil
	d.mutex.Unlock()
	if mustWait {
		wait := detourCheckTime
		if deadline, hasOne := ctx.Deadline(); hasOne {
			wait = time.Until(deadline) / 3
		}
		ctx, cancel := context.WithTimeout(ctx, wait)
		defer cancel()
		running.wait(ctx)
	}
	return d.isOver()
}

// startJob does nothing while a job runs. The caller holds the mutex.
func (d *detour) startJob(work func() *Error) {
	if d.job != nil {
		return
	}
	d.job = startJob(func() bool {
		err := work()
		d.mutex.Lock()
		defer d.mutex.Unlock()
		if d.job = nil; err != nil {
			d.callsWait = false
			d.failedAt = time.Now()
			// The writes are lost, or their namespace is gone.
			d.hasEnded = d.hasEnded || err.cause == nil && isRefusal(err.Code)
		}
		return true
	})
}

func (d *detour) check(preferred string) *Error {
	for until := time.Now().Add(detourCheckTime); time.Now().Before(until); time.Sleep(detourPollInterval) {
		if err := d.confirm(preferred, until); err != nil {
			return err
		}
		d.mutex.Lock()
		isDone := d.callsWait && len(d.tokens) == 0 && d.runningWrites == 0
		d.hasEnded = d.hasEnded || isDone
		if !d.callsWait {
			d.callsWait = true
			until = time.Now().Add(detourCheckTime)
		}
		d.mutex.Unlock()
		if isDone {
			return nil
		}
	}
	return silence().Error
}

// confirm waits until the preferred region has the writes of the present tokens, and removes them.
func (d *detour) confirm(preferred string, until time.Time) *Error {
	token, err := d.join(until)
	if token == nil {
		return err
	}
	ctx, cancel := context.WithDeadline(context.Background(), until)
	defer cancel()
	request := &pb.AwaitReplicationRequest{Namespace: d.namespace, SessionToken: token}
	for ; ; sleep(ctx, detourPollInterval) {
		reply := &pb.AwaitReplicationResponse{}
		if err := d.region.client.call(ctx, pb.KvService_AwaitReplication_FullMethodName, request, reply); err != nil {
			return err
		}
		if slices.Contains(reply.Regions, preferred) {
			break
		}
	}
	d.mutex.Lock()
	defer d.mutex.Unlock()
	d.tokens = d.tokens[1:]
	return nil
}

// join replaces the present tokens by one, which stays the first. It returns that one, or nil if there is none.
func (d *detour) join(until time.Time) ([]byte, *Error) {
	ctx, cancel := context.WithDeadline(context.Background(), until)
	defer cancel()
	d.mutex.Lock()
	defer d.mutex.Unlock()
	for left := len(d.tokens); left > 1; {
		count := min(left, maxTokens)
		request := &pb.JoinSessionsRequest{SessionTokens: slices.Clone(d.tokens[:count])}
		reply := &pb.JoinSessionsResponse{}
		d.mutex.Unlock()
		err := d.region.client.call(ctx, pb.KvService_JoinSessions_FullMethodName, request, reply)
		d.mutex.Lock()
		if err != nil {
			return nil, err
		}
		// The token is empty if all writes are lost.
		d.tokens = slices.Replace(d.tokens, 0, count, append([]byte{}, reply.SessionToken...))
		left -= count - 1
	}
	if len(d.tokens) == 0 {
		return nil, nil
	}
	return d.tokens[0], nil
}
