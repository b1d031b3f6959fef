package tombolo

import (
	"context"

	pb "tombolo.example/tombolo/tombolov1"
)

// Deletion counts the keys that [Namespace.DeletePrefix] has found.
type Deletion struct {
	Deleted int
	// Kept keys were written after the deletion had begun, and still have a value.
	Kept int
}

// DeletePrefix deletes the versions that it sees at its start, so concurrent writes of all regions survive. It is not
// atomic, and can be repeated after an error. The client's timeout bounds each request.
func (n *Namespace) DeletePrefix(ctx context.Context, prefix string) (result Deletion, err error) {
	if prefix == "" {
		return result, invalid("the prefix is empty, which would delete all keys")
	}
	request := &pb.DeletePrefixRequest{Namespace: n.name, Prefix: []byte(prefix), ClientNumber: n.client.NewRequestID().Client}
	step := &deletionStep{DeletePrefixRequest: request}
	for {
		reply := &pb.DeletePrefixResponse{}
		if err := n.call(ctx, pb.KvService_DeletePrefix_FullMethodName, step, &request.SessionToken, reply); err != nil {
			return result, err
		}
		result.Deleted += int(reply.Deleted)
		result.Kept += int(reply.Kept)
		if len(reply.PageToken) == 0 {
			return result, nil
		}
		request.PageToken = reply.PageToken
		step.key = reply.NextKey
	}
}

// deletionStep is a request with the first key that it deletes. Without one, it only finds keys.
type deletionStep struct {
	*pb.DeletePrefixRequest
	key []byte
}
