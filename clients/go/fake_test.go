package tombolo

import (
	"context"
	"net"
	"testing"
	"time"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "tombolo.example/tombolo/tombolov1"
)

// Only a broken test waits this long.
const patience = time.Minute

var ctx = context.Background()

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func ok(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func connect(t *testing.T, config Config) *Client {
	config.Timeout = patience
	client := must(Connect(config))
	t.Cleanup(func() { client.Close() })
	return client
}

// fake returns the namespace "default" of a node that answers every call with the handler.
func fake(t *testing.T, handler func(grpc.ServerStream) error) *Namespace {
	listener := must(net.Listen("tcp", "127.0.0.1:0"))
	server := grpc.NewServer(grpc.UnknownServiceHandler(func(_ any, stream grpc.ServerStream) error {
		switch method, _ := grpc.MethodFromServerStream(stream); method {
		case pb.KvService_Multiplex_FullMethodName:
			return status.Error(codes.Unimplemented, "")
		case pb.KvService_AwaitReplication_FullMethodName:
			return stream.SendMsg(&pb.AwaitReplicationResponse{})
		}
		return handler(stream)
	}))
	go server.Serve(listener)
	t.Cleanup(server.Stop)
	return connect(t, Config{Endpoints: []string{listener.Addr().String()}}).Namespace("default")
}

func received[Request any](stream grpc.ServerStream) *Request {
	request := new(Request)
	return must(request, stream.RecvMsg(request))
}

// serverError takes the metadata as names and values in turn.
func serverError(code codes.Code, reason string, metadata ...string) error {
	info := &errdetails.ErrorInfo{Domain: "tombolo", Reason: reason, Metadata: map[string]string{}}
	for i := 0; i < len(metadata); i += 2 {
		info.Metadata[metadata[i]] = metadata[i+1]
	}
	return must(status.New(code, "no").WithDetails(info)).Err()
}

var (
	draining = serverError(codes.Unavailable, "DRAINING", "retry", "safe")
	denied   = serverError(codes.PermissionDenied, "PERMISSION_DENIED", "retry", "never")
)

func versions(data string) []*pb.Version {
	return []*pb.Version{{Value: &pb.Value{Kind: &pb.Value_Data{Data: []byte(data)}}}}
}
