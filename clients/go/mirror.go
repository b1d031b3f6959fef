package tombolo

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"iter"
	"math"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
)

const (
	savedFormat = 1
	// The shard of keys whose position the cluster no longer accepts.
	noShard = math.MaxUint32
	// The bounds of the wait for an expiry. A sweep visits all keys, and the wall clock can jump.
	minSweep, maxSweep = 100 * time.Millisecond, time.Minute
)

// MirrorOptions select the keys of a mirror. The zero value selects all.
type MirrorOptions struct {
	Prefix string
	// Saved is a result of [Mirror.Save]. The mirror then starts at once, even during an outage, and catches up.
	Saved []byte
}

// Mirror is a local copy of some keys, which follows their changes. It shows a commit within one hash tag at once, and
// keeps its values while it reconnects or gets a new snapshot. Callers must not modify the values that it returns.
type Mirror struct {
	namespace *Namespace
	prefix    string
	stop      context.CancelFunc
	// Closed after the first snapshot, and when the mirror has stopped.
	ready, done chan struct{}

	mutex sync.RWMutex
	keys  map[string]mirrored
	token string
	// Closed and replaced at each change.
	changed chan struct{}
	err     error
	// The sweeper runs at the next expiry, which is zero if no key expires.
	sweeper    *time.Timer
	nextExpiry time.Time
}

type mirrored struct {
	Key     []byte    `json:"key"`
	Value   []byte    `json:"value"`
	Expires time.Time `json:"expires"`
	Shard   uint32    `json:"shard"`
	// The running snapshot has not confirmed the key yet. If it ends without doing so, the key was deleted.
	Stale bool `json:"stale,omitempty"`
}

func (k mirrored) isLive() bool { return k.Expires.IsZero() || time.Now().Before(k.Expires) }

type savedMirror struct {
	Format    int        `json:"format"`
	Namespace string     `json:"namespace"`
	Prefix    []byte     `json:"prefix"`
	Token     string     `json:"token"`
	Keys      []mirrored `json:"keys"`
}

// Mirror copies keys of a namespace with RuleLWW, and returns when the copy is complete. The context bounds only that
// wait: the mirror runs until [Mirror.Close].
func (n *Namespace) Mirror(ctx context.Context, options MirrorOptions) (*Mirror, error) {
	m := &Mirror{
		namespace: n.WithSession(nil).WithConsistency(n.snapshotLevel()), prefix: options.Prefix, keys: map[string]mirrored{},
		ready: make(chan struct{}), done: make(chan struct{}), changed: make(chan struct{}),
	}
	var err error
	if len(options.Saved) > 0 {
		err = m.load(options.Saved)
	} else if err = n.checkMirrorable(ctx); err == nil {
		err = n.awaitSession(ctx, WatchOptions{Prefix: options.Prefix})
	}
	if err != nil {
		return nil, err
	}
	running, stop := context.WithCancel(context.WithoutCancel(ctx))
	m.stop = stop
	go m.follow(running)
	if len(options.Saved) > 0 {
		return m, nil
	}
	select {
	case <-m.ready:
		return m, nil
	case <-m.done:
		return nil, m.Err()
	case <-ctx.Done():
		m.Close()
		return nil, ctx.Err()
	}
}

func (n *Namespace) checkMirrorable(ctx context.Context) error {
	rule, err := n.rule(ctx, true)
	if err != nil {
		return err
	}
	if rule != RuleLWW {
		return refused(codes.FailedPrecondition, ErrTypeMismatch, "a mirror needs %v, but the namespace %q has %v", RuleLWW, n.name, rule)
	}
	return nil
}

func (m *Mirror) load(text []byte) error {
	var saved savedMirror
	if err := json.Unmarshal(text, &saved); err != nil || saved.Format != savedFormat {
		return invalid("MirrorOptions.Saved is not a result of Mirror.Save")
	}
	if saved.Namespace != m.namespace.name || string(saved.Prefix) != m.prefix {
		return invalid("MirrorOptions.Saved has the prefix %q of the namespace %q", saved.Prefix, saved.Namespace)
	}
	for _, key := range saved.Keys {
		m.keys[string(key.Key)] = key
	}
	m.token = saved.Token
	return nil
}

// follow is the only goroutine that changes the token.
func (m *Mirror) follow(ctx context.Context) {
	defer close(m.done)
	m.sweep()
	markReady := sync.OnceFunc(func() { close(m.ready) })
	for {
		err := m.namespace.watch(ctx, WatchOptions{Prefix: m.prefix, Snapshot: true, After: m.token}, func(batch Batch) bool {
			if m.apply(batch) {
				markReady()
			}
			return true
		})
		if m.token != "" && (errors.Is(err, ErrResumeTokenInvalid) || errors.Is(err, Reason("RESUME_TOKEN_MISMATCH"))) {
			// The namespace was restored, or created again.
			if err = m.namespace.checkMirrorable(ctx); err == nil {
				m.startOver()
			}
		}
		if ctx.Err() != nil {
			err = ErrClosed
		} else if err == nil || errors.Is(err, context.DeadlineExceeded) {
			continue // A watch gives up if no node answers at its start.
		}
		m.mutex.Lock()
		m.err = err
		m.cancelSweep()
		m.mutex.Unlock()
		return
	}
}

func (m *Mirror) startOver() {
	m.mutex.Lock()
	defer m.mutex.Unlock()
	m.token = ""
	for name, key := range m.keys {
		key.Shard, key.Stale = noShard, true
		m.keys[name] = key
	}
}

// apply reports whether the batch has completed the snapshots of all shards.
func (m *Mirror) apply(batch Batch) (isComplete bool) {
	m.mutex.Lock()
	defer m.mutex.Unlock()
	hasChanged := false
	for _, event := range batch.Events {
		switch old, exists := m.keys[event.Key]; {
		case event.Kind == EventPut && event.Current:
			m.keys[event.Key] = mirrored{Key: []byte(event.Key), Value: event.Value, Expires: event.Expires, Shard: event.Shard}
			m.sweepAt(event.Expires)
			hasChanged = hasChanged || !exists || !old.isLive() || !bytes.Equal(old.Value, event.Value)
		case event.Kind == EventDelete && event.Current:
			delete(m.keys, event.Key)
			hasChanged = hasChanged || exists
		case event.Kind == EventReset:
			for name, key := range m.keys {
				if key.Shard == event.Shard {
					key.Stale = true
					m.keys[name] = key
				}
			}
		case event.Kind == EventSnapshotDone:
			isLast := event.Proto.GetSnapshotDone().ShardsLeft == 0
			for name, key := range m.keys {
				if key.Stale && (key.Shard == event.Shard || isLast) {
					delete(m.keys, name)
					hasChanged = true
				}
			}
			isComplete = isComplete || isLast
		}
	}
	m.token = batch.Token
	if hasChanged {
		m.announce()
	}
	return isComplete
}

func (m *Mirror) announce() {
	close(m.changed)
	m.changed = make(chan struct{})
}

// sweep drops the expired keys. Their deletions arrive late, and not at all during an outage.
func (m *Mirror) sweep() {
	m.mutex.Lock()
	defer m.mutex.Unlock()
	m.cancelSweep()
	before := len(m.keys)
	for name, key := range m.keys {
		if key.isLive() {
			m.sweepAt(key.Expires)
		} else {
			delete(m.keys, name)
		}
	}
	if len(m.keys) < before {
		m.announce()
	}
}

func (m *Mirror) sweepAt(expiry time.Time) {
	if m.err == nil && !expiry.IsZero() && (m.nextExpiry.IsZero() || expiry.Before(m.nextExpiry)) {
		m.cancelSweep()
		m.sweeper, m.nextExpiry = time.AfterFunc(min(max(time.Until(expiry), minSweep), maxSweep), m.sweep), expiry
	}
}

func (m *Mirror) cancelSweep() {
	if m.sweeper != nil {
		m.sweeper.Stop()
	}
	m.nextExpiry = time.Time{}
}

// Get returns the value of a whole key, including the prefix, without a call.
func (m *Mirror) Get(key string) (value []byte, exists bool) {
	m.mutex.RLock()
	defer m.mutex.RUnlock()
	if key, exists := m.keys[key]; exists && key.isLive() {
		return key.Value, true
	}
	return nil, false
}

// All returns a new map with the values of one moment.
func (m *Mirror) All() map[string][]byte {
	values, _ := m.state()
	return values
}

func (m *Mirror) state() (values map[string][]byte, changed <-chan struct{}) {
	m.mutex.RLock()
	defer m.mutex.RUnlock()
	values = make(map[string][]byte, len(m.keys))
	for name, key := range m.keys {
		if key.isLive() {
			values[name] = key.Value
		}
	}
	return values, m.changed
}

// Updates yields [Mirror.All] at once, and again after changes and expiries. A slow loop skips states, but gets the
// latest one. It ends with the error of the context, or with [Mirror.Err].
func (m *Mirror) Updates(ctx context.Context) iter.Seq2[map[string][]byte, error] {
	return func(yield func(map[string][]byte, error) bool) {
		for values, changed := m.state(); yield(values, nil); values, changed = m.state() {
			select {
			case <-changed:
			case <-m.done:
				yield(nil, m.Err())
				return
			case <-ctx.Done():
				yield(nil, ctx.Err())
				return
			}
		}
	}
}

// Save returns the keys together with their position, as text for a file; see [MirrorOptions.Saved].
func (m *Mirror) Save() ([]byte, error) {
	m.mutex.RLock()
	saved := savedMirror{Format: savedFormat, Namespace: m.namespace.name, Prefix: []byte(m.prefix), Token: m.token}
	for _, key := range m.keys {
		saved.Keys = append(saved.Keys, key)
	}
	m.mutex.RUnlock()
	return json.Marshal(saved)
}

// Err is nil while the mirror follows its keys, also during an outage. Otherwise it says why the mirror has stopped,
// for example because its namespace was deleted. A stopped mirror keeps its last values.
func (m *Mirror) Err() error {
	m.mutex.RLock()
	defer m.mutex.RUnlock()
	return m.err
}

// Close stops the mirror.
func (m *Mirror) Close() error {
	m.stop()
	<-m.done
	return nil
}
