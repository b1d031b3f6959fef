// A client of one region sends a namespace's keys only after the region has confirmed that it holds the namespace.
// It asks with a wait for no other region, which has no key, and needs neither a leader nor a further grant.

package tombolo

import (
	"context"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	pb "tombolo.example/tombolo/tombolov1"
)

type heldNamespaces struct {
	// Its keys are the names of the namespaces that the region holds.
	confirmed sync.Map
	// By name: a channel that is closed when the region has answered.
	asking sync.Map
}

type holderCheck struct {
	client    *Client
	namespace string
}

func (c *Client) newHolderCheck(request proto.Message) *holderCheck {
	_, isKeyless := request.(*pb.ListIndexesRequest)
	if namespace := purposeOf(request).namespace; c.regions == nil && namespace != "" && !isKeyless {
		return &holderCheck{client: c, namespace: namespace}
	}
	return nil
}

func (h *holderCheck) isConfirmed() bool {
	_, isConfirmed := h.client.held.confirmed.Load(h.namespace)
	return isConfirmed
}

// confirm returns nil if the call may send its keys. Concurrent calls share a confirmation, but each gets its own error.
func (h *holderCheck) confirm(ctx context.Context) *Error {
	if h == nil || h.isConfirmed() {
		return nil
	}
	held := &h.client.held
	answered := make(chan struct{})
	if running, isRunning := held.asking.LoadOrStore(h.namespace, answered); isRunning {
		timeLeft := h.client.timeout
		if deadline, hasOne := ctx.Deadline(); hasOne {
			timeLeft = min(timeLeft, time.Until(deadline))
		}
		select {
		case <-running.(chan struct{}):
		case <-time.After(timeLeft / 2):
		case <-ctx.Done():
		}
	} else {
		defer close(answered)
		defer held.asking.Delete(h.namespace)
	}
	if h.isConfirmed() {
		return nil
	}
	request := &pb.AwaitReplicationRequest{Namespace: h.namespace}
	if err := h.client.call(ctx, pb.KvService_AwaitReplication_FullMethodName, request, &pb.AwaitReplicationResponse{}); err != nil {
		err.Outcome = NotApplied
		return err
	}
	held.confirmed.Store(h.namespace, true)
	return nil
}

func isHolderQuestion(request proto.Message) bool {
	wait, isWait := request.(*pb.AwaitReplicationRequest)
	return isWait && len(wait.SessionToken) == 0
}

// failed makes the next call ask again if the region no longer holds the namespace.
func (h *holderCheck) failed(f failure) {
	if h != nil && (f.Reason == "NOT_HOLDER" || f.Reason == ErrNamespaceNotFound) {
		h.client.held.confirmed.Delete(h.namespace)
	}
}
