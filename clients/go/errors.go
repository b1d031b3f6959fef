package tombolo

import (
	"errors"
	"fmt"

	"google.golang.org/grpc/codes"

	pb "tombolo.example/tombolo/tombolov1"
)

// Errors for [errors.Is].
var (
	// ErrOutcomeUnknown matches the error of a write that may have been applied, or may still be.
	ErrOutcomeUnknown = errors.New("tombolo: the outcome of the write is unknown")
	// ErrNotReplicated matches the error of a write that is committed, but that other regions have not confirmed.
	ErrNotReplicated = errors.New("tombolo: the write is committed, but not yet replicated")
	// ErrCheckFailed matches a [CheckError].
	ErrCheckFailed = errors.New("tombolo: a check failed")
	// ErrNotFound says that a key has no value.
	ErrNotFound = errors.New("tombolo: the key has no value")
	// ErrSiblings says that a key has several concurrent values. [Namespace.Read] returns all of them.
	ErrSiblings = errors.New("tombolo: the key has several values")
	// ErrClosed says that the client or the mirror was closed.
	ErrClosed = errors.New("tombolo: closed")
)

// Reason is the cause of an [Error], as listed in docs/reference/errors.md. Every reason works with [errors.Is]:
//
//	errors.Is(err, tombolo.Reason("QUOTA_EXCEEDED"))
type Reason string

// The reasons that programs handle most often.
const (
	ErrNamespaceExists     Reason = "NAMESPACE_EXISTS"
	ErrNamespaceNotFound   Reason = "NAMESPACE_NOT_FOUND"
	ErrCounterInsufficient Reason = "COUNTER_INSUFFICIENT"
	ErrConflictMoved       Reason = "CONFLICT_MOVED"
	ErrLockHeld            Reason = "LOCK_HELD"
	ErrLockLost            Reason = "LOCK_LOST"
	ErrRequestIDTooOld     Reason = "REQUEST_ID_TOO_OLD"
	ErrTypeMismatch        Reason = "TYPE_MISMATCH"
	ErrSessionTokenInvalid Reason = "SESSION_TOKEN_INVALID"
	ErrSeenWritesLost      Reason = "SEEN_WRITES_LOST"
	ErrPageTokenInvalid    Reason = "PAGE_TOKEN_INVALID"
	ErrResumeTokenInvalid  Reason = "RESUME_TOKEN_INVALID"
	ErrIndexNotFound       Reason = "INDEX_NOT_FOUND"
	ErrIndexNotReady       Reason = "INDEX_NOT_READY"
	ErrIndexIncomplete     Reason = "INDEX_INCOMPLETE"
	ErrIndexValueTooLarge  Reason = "INDEX_VALUE_TOO_LARGE"
)

func (r Reason) Error() string { return string(r) }

// Outcome says what became of a write.
type Outcome int

// The outcomes of a write.
const (
	// NotApplied means that the call has written nothing, and never will.
	NotApplied Outcome = iota
	// Unknown means that the write may have been applied. Repeat it only with the same request id.
	Unknown
	// NotReplicated means that the write is committed here, but other regions have not confirmed it in time.
	NotReplicated
	// Done means that the write has succeeded.
	Done
)

func (o Outcome) String() string {
	return map[Outcome]string{NotApplied: "not applied", Unknown: "unknown", NotReplicated: "not replicated", Done: "done"}[o]
}

// OutcomeOf returns the outcome of the write that has returned err.
func OutcomeOf(err error) Outcome {
	var failure *Error
	switch {
	case err == nil:
		return Done
	case errors.As(err, &failure):
		return failure.Outcome
	}
	return NotApplied
}

// Error is the failure of a call. If time ran out or the caller gave up, it wraps the error of the context.
type Error struct {
	Code codes.Code
	// Reason is empty if no node has answered, and for most arguments that the client itself refuses.
	Reason   Reason
	Message  string
	Metadata map[string]string
	// Outcome covers all attempts of the call. It is NotApplied for reads.
	Outcome Outcome
	// RequestID is that of the write, for [WithRequestID].
	RequestID RequestID

	cause error
}

func (e *Error) Error() string {
	text := "tombolo: " + e.Message
	if e.Reason != "" {
		text += " (" + string(e.Reason) + ")"
	}
	if e.Outcome == Unknown {
		text += "; the write may have been applied"
	}
	return text
}

// Is matches the reason, [ErrOutcomeUnknown] and [ErrNotReplicated].
func (e *Error) Is(target error) bool {
	return target == e.Reason ||
		target == ErrOutcomeUnknown && e.Outcome == Unknown ||
		target == ErrNotReplicated && e.Outcome == NotReplicated
}

func (e *Error) Unwrap() error { return e.cause }

func (e *Error) ofWrite(id RequestID) error {
	if id.InDoubt {
		e.Outcome = max(e.Outcome, Unknown)
	}
	id.InDoubt = e.Outcome != NotApplied
	e.RequestID = id
	return e
}

func (e *Error) ofRead() error {
	e.Outcome = NotApplied
	return e
}

// CheckError says that a commit has written nothing, because checks failed.
type CheckError struct {
	// Failed has the current state of the key of each check that failed.
	Failed []Entry

	reply *pb.CommitResponse
}

func (e *CheckError) Error() string {
	keys := make([]string, len(e.Failed))
	for i, entry := range e.Failed {
		keys[i] = entry.Key
	}
	return fmt.Sprintf("tombolo: the checks of the keys %q failed; nothing was written", keys)
}

func (e *CheckError) Unwrap() error { return ErrCheckFailed }

func refused(code codes.Code, reason Reason, format string, arguments ...any) *Error {
	return &Error{Code: code, Reason: reason, Message: fmt.Sprintf(format, arguments...)}
}

func invalid(format string, arguments ...any) error {
	return refused(codes.InvalidArgument, "", format, arguments...)
}
