// The stream that concurrent small calls of a connection share. It costs both sides much less than a gRPC call for each.

package tombolo

import (
	"context"
	"runtime"
	"sync"
	"sync/atomic"
	"time"

	statuspb "google.golang.org/genproto/googleapis/rpc/status"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/emptypb"

	pb "tombolo.example/tombolo/tombolov1"
)

const (
	// A larger request gets a call of its own, so that others do not wait behind it.
	maxSharedBytes = 16 << 10
	// The limits of a message, and fewer unanswered calls than make a node pause the stream.
	maxFrameBytes, maxFrameCalls, maxUnanswered = 32 << 10, 512, 3072
)

// sharedCalls opens the stream of a connection on demand, and again after it has ended.
type sharedCalls struct {
	// Set if the client must not share calls, or the server does not know how.
	isOff   atomic.Bool
	running atomic.Int32
	lastID  atomic.Uint64

	mutex  sync.Mutex
	stream *sharedStream
}

// The mutex of sharedCalls guards its fields.
type sharedStream struct {
	// Each is an encoded MultiplexRequest with one call. Several of them, one after the other, are one request.
	unsent     [][]byte
	hasUnsent  chan struct{}
	unanswered map[uint64]chan<- *pb.MultiplexedReply
	// Why it has ended. It is set before the channels of the calls are closed.
	err error
}

// invoke makes one attempt, and reports whether it may have reached the node.
func (c *connection) invoke(ctx context.Context, method string, request, reply proto.Message, isLarge bool) (sent bool, err error) {
	// A call that is alone saves little, and only a call of its own can be canceled on the node.
	isAlone := c.shared.running.Add(1) == 1
	defer c.shared.running.Add(-1)
	if _, hasMetadata := metadata.FromOutgoingContext(ctx); !isAlone && !isLarge && !hasMetadata && !c.shared.isOff.Load() {
		if isShared, err := c.invokeShared(ctx, request, reply); isShared {
			return true, err
		}
	}
	var to peer.Peer // Stays empty unless the request gets a stream.
	channel := c.ClientConn
	if isLarge {
		channel = c.uploads
	}
	err = channel.Invoke(ctx, method, request, reply, grpc.Peer(&to))
	return to.Addr != nil, err
}

// invokeShared returns false if the node has not got the request, which then needs a call of its own.
func (c *connection) invokeShared(ctx context.Context, request, reply proto.Message) (bool, error) {
	deadline, _ := ctx.Deadline()
	call := &pb.MultiplexedCall{Id: c.shared.lastID.Add(1), TimeoutMs: uint32(min(max(time.Until(deadline), time.Millisecond), maxTimeout).Milliseconds())}
	switch request := request.(type) {
	case *pb.GetRequest:
		call.Request = &pb.MultiplexedCall_Get{Get: request}
	case *pb.CommitRequest:
		if request.AckRegions > 0 {
			return false, nil
		}
		call.Request = &pb.MultiplexedCall_Commit{Commit: request}
	}
	if call.Request == nil || c.GetState() != connectivity.Ready {
		return false, nil
	}
	encoded, err := proto.Marshal(&pb.MultiplexRequest{Calls: []*pb.MultiplexedCall{call}})
	if err != nil {
		return false, nil
	}
	answers := make(chan *pb.MultiplexedReply, 1)
	stream := c.enqueue(call.Id, encoded, answers)
	if stream == nil {
		return false, nil
	}
	select {
	case <-ctx.Done():
		return true, status.FromContextError(ctx.Err()).Err()
	case answer, isAnswered := <-answers:
		if isAnswered {
			return true, decodeAnswer(answer, reply)
		}
	}
	end := classify(stream.err, true)
	if end.Code == codes.Unimplemented && end.Reason == "" {
		c.shared.isOff.Store(true)
		return false, nil
	}
	// Only a node says whether it has read any call.
	if end.Metadata["retry"] != "" && end.Outcome == NotApplied {
		return false, nil
	}
	// The reason why the stream has ended says nothing about this call.
	return true, status.Error(codes.Unavailable, "the stream broke: "+end.Message)
}

func decodeAnswer(answer *pb.MultiplexedReply, reply proto.Message) error {
	var response proto.Message = answer.GetCommit()
	if _, isGet := reply.(*pb.GetResponse); isGet {
		response = answer.GetGet()
	}
	if response.ProtoReflect().IsValid() {
		proto.Reset(reply)
		proto.Merge(reply, response)
		return nil
	}
	failed, details := answer.GetFailed(), &statuspb.Status{}
	if failed.GetCode() == 0 || proto.Unmarshal(failed.Details, details) != nil {
		return status.Error(codes.Internal, "the node has sent a reply to another request")
	}
	details.Code, details.Message = failed.Code, failed.Message
	return status.ErrorProto(details)
}

// enqueue returns nil if the stream has too many calls.
func (c *connection) enqueue(id uint64, call []byte, answers chan<- *pb.MultiplexedReply) *sharedStream {
	c.shared.mutex.Lock()
	defer c.shared.mutex.Unlock()
	stream := c.shared.stream
	if stream == nil {
		stream = &sharedStream{hasUnsent: make(chan struct{}, 1), unanswered: map[uint64]chan<- *pb.MultiplexedReply{}}
		c.shared.stream = stream
		go c.runStream(stream)
	}
	if len(stream.unanswered) >= maxUnanswered {
		return nil
	}
	stream.unsent, stream.unanswered[id] = append(stream.unsent, call), answers
	select {
	case stream.hasUnsent <- struct{}{}:
	default:
	}
	return stream
}

// runStream delivers replies until the stream or its connection ends.
func (c *connection) runStream(stream *sharedStream) {
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	calls, err := c.NewStream(ctx, &grpc.StreamDesc{ClientStreams: true, ServerStreams: true}, pb.KvService_Multiplex_FullMethodName)
	if err == nil {
		go c.sendFrames(ctx, stream, calls)
	}
	for err == nil {
		frame := &pb.MultiplexResponse{}
		err = calls.RecvMsg(frame)
		c.shared.mutex.Lock()
		for _, reply := range frame.Replies {
			if answers, isKnown := stream.unanswered[reply.Id]; isKnown {
				delete(stream.unanswered, reply.Id)
				answers <- reply
			}
		}
		c.shared.mutex.Unlock()
	}
	c.shared.mutex.Lock()
	defer c.shared.mutex.Unlock()
	c.shared.stream, stream.err = nil, err
	for _, answers := range stream.unanswered {
		close(answers)
	}
}

func (c *connection) sendFrames(ctx context.Context, stream *sharedStream, calls grpc.ClientStream) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-stream.hasUnsent:
		}
		// The callers of the last replies may be about to send their next calls.
		runtime.Gosched()
		c.shared.mutex.Lock()
		unsent := stream.unsent
		stream.unsent = nil
		c.shared.mutex.Unlock()
		for len(unsent) > 0 {
			var encoded []byte
			for count := 0; count < maxFrameCalls && len(unsent) > 0 && len(encoded)+len(unsent[0]) <= maxFrameBytes; count++ {
				encoded, unsent = append(encoded, unsent[0]...), unsent[1:]
			}
			frame := &emptypb.Empty{}
			frame.ProtoReflect().SetUnknown(encoded)
			// After an error, RecvMsg has the cause.
			if calls.SendMsg(frame) != nil {
				return
			}
		}
	}
}
