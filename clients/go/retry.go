// What a failed attempt means, and the pause before the next one.

package tombolo

import (
	"context"
	"math/rand/v2"
	"regexp"
	"strings"
	"time"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// failure is the end of one attempt. Its Outcome assumes that the request was a write.
type failure struct {
	*Error
	retry bool
	// The pause that the server has asked for.
	delay time.Duration
	// The server has waited as long as it could, or the attempt was given up.
	waited bool
}

// isSilence reports whether the attempt was given up without an answer.
func (f failure) isSilence() bool {
	return f.Reason == "" && (f.Code == codes.DeadlineExceeded || f.Code == codes.Canceled)
}

// With these HTTP statuses, a proxy has not passed the request on, and would refuse it again. gRPC has them only in its text.
var proxyRefusal = regexp.MustCompile(`unexpected HTTP status code received from server: (30[12378]|40[05]|41[1345]|431) `)

func classify(err error, sent bool) failure {
	s := status.Convert(err)
	f := failure{Error: &Error{Code: s.Code(), Message: s.Message()}}
	for _, detail := range s.Details() {
		switch detail := detail.(type) {
		case *errdetails.ErrorInfo:
			if detail.Domain == "tombolo" {
				f.Reason, f.Metadata = Reason(detail.Reason), detail.Metadata
			}
		case *errdetails.RetryInfo:
			f.delay = detail.RetryDelay.AsDuration()
		}
	}
	if strings.HasPrefix(f.Message, "grpc: error while marshaling") || f.Reason == "" && proxyRefusal.MatchString(f.Message) {
		f.Code = codes.InvalidArgument
	}
	if f.Code == codes.Unimplemented && f.Message == "" {
		f.Message = "the server does not have this call; it may run an older version"
	}

	var inDoubt bool
	if rule := f.Metadata["retry"]; rule != "" {
		f.retry, inDoubt = rule == "safe" || rule == "same_id", rule != "safe" && rule != "never"
	} else {
		// The transport or a proxy, or the source of the token.
		f.retry = !isRefusal(f.Code) || f.Code == codes.Unauthenticated && !sent
		inDoubt = f.retry && sent
	}
	switch {
	case f.Metadata["write"] == "stands" || f.Reason == "ACK_REGIONS_PENDING":
		f.Outcome = NotReplicated
	case f.Metadata["write"] != "" || inDoubt:
		f.Outcome = Unknown
	}
	f.waited = f.Code == codes.DeadlineExceeded || f.Reason == "SESSION_NOT_CAUGHT_UP"
	return f
}

func isRefusal(code codes.Code) bool {
	switch code {
	case codes.InvalidArgument, codes.NotFound, codes.AlreadyExists, codes.PermissionDenied, codes.FailedPrecondition,
		codes.OutOfRange, codes.Unimplemented, codes.Unauthenticated:
		return true
	}
	return false
}

// pauses double from first to last, with jitter.
type pauses struct{ first, last, current time.Duration }

func (p *pauses) next() time.Duration {
	p.current = min(max(p.first, 2*p.current), p.last)
	return jittered(p.current)
}

func jittered(pause time.Duration) time.Duration {
	return pause/2 + rand.N(pause/2)
}

func sleep(ctx context.Context, pause time.Duration) {
	select {
	case <-ctx.Done():
	case <-time.After(pause):
	}
}
