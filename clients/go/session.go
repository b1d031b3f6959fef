package tombolo

import (
	"context"
	"encoding/base64"
	"encoding/binary"
	"slices"
	"sync"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	pb "tombolo.example/tombolo/tombolov1"
)

const (
	// The first byte of a set of session tokens.
	tokenSet = 0x23
	// A session with more tokens joins them before its next request.
	maxTokens = 256
)

// The text form of all tokens, which fits into a URL or a cookie.
var tokenText = base64.RawURLEncoding

// Session is what one user has written and read. Its calls see all of that, in any region. The zero value is empty.
type Session struct {
	mutex sync.Mutex
	// Opaque. Concurrent calls leave one each, and a reply's token replaces those that its request had.
	tokens []string
}

// ParseSession continues a session from the result of [Client.SessionToken]. Empty text starts a new session.
// The first node that gets the token verifies it.
func ParseSession(text string) (*Session, error) {
	malformed := refused(codes.InvalidArgument, ErrSessionTokenInvalid, "the text is not a session token")
	token, err := tokenText.DecodeString(text)
	switch {
	case err != nil:
		return nil, malformed
	case len(token) == 0:
		return &Session{}, nil
	case token[0] != tokenSet:
		return &Session{tokens: []string{string(token)}}, nil
	}
	session := &Session{}
	count, length := protowire.ConsumeVarint(token[1:])
	for token = token[1:]; length > 0 && length < len(token); {
		var part string
		token = token[length:]
		part, length = protowire.ConsumeString(token)
		session.tokens = append(session.tokens, part)
	}
	if length < 0 || count != uint64(len(session.tokens)) {
		return nil, malformed
	}
	return session, nil
}

// SessionToken returns the session as text for a cookie or a URL. After concurrent calls, it asks a node to join their
// tokens. If that fails, the text is just as valid, but longer.
func (c *Client) SessionToken(ctx context.Context, session *Session) string {
	tokens, _ := c.shrink(ctx, session, 1)
	return tokenText.EncodeToString(pack(tokens))
}

func pack(tokens []string) []byte {
	switch len(tokens) {
	case 0:
		return nil
	case 1:
		return []byte(tokens[0])
	}
	set := binary.AppendUvarint([]byte{tokenSet}, uint64(len(tokens)))
	for _, token := range tokens {
		set = protowire.AppendString(set, token)
	}
	return set
}

// replace removes the tokens that were sent, and adds the token of the reply, if there is one.
func (s *Session) replace(sent []string, reply []byte) {
	if s == nil || len(reply) == 0 {
		return
	}
	covered := map[string]bool{string(reply): true}
	for _, token := range sent {
		covered[token] = true
	}
	s.mutex.Lock()
	defer s.mutex.Unlock()
	s.tokens = append(slices.DeleteFunc(s.tokens, func(token string) bool { return covered[token] }), string(reply))
}

// shrink returns tokens that cover the session, even after an error. Without an error, they are at most limit.
func (c *Client) shrink(ctx context.Context, session *Session, limit int) ([]string, *Error) {
	if session == nil {
		return nil, nil
	}
	session.mutex.Lock()
	tokens := slices.Clone(session.tokens)
	session.mutex.Unlock()
	for len(tokens) > limit {
		count := min(len(tokens), maxTokens)
		joined, err := c.join(ctx, session, tokens[:count])
		if err != nil {
			return tokens, err
		}
		tokens = append(tokens[count:], string(joined))
	}
	return tokens, nil
}

func (c *Client) join(ctx context.Context, session *Session, tokens []string) ([]byte, *Error) {
	request, reply := &pb.JoinSessionsRequest{SessionTokens: [][]byte{pack(tokens)}}, &pb.JoinSessionsResponse{}
	if err := c.call(ctx, pb.KvService_JoinSessions_FullMethodName, request, reply); err != nil {
		err.Outcome = NotApplied
		return nil, err
	}
	session.replace(tokens, reply.SessionToken)
	return reply.SessionToken, nil
}

// sessionFailed takes what an error says about the session: a write that is committed, or writes that are lost.
func (n *Namespace) sessionFailed(ctx context.Context, sent []string, failure *Error) {
	if token := failure.sessionToken(); len(token) > 0 {
		n.session.replace(sent, token)
	} else if failure.Reason == ErrSeenWritesLost && len(sent) > 0 {
		// The token was too long for the error. If this fails, the next call gets the same error, and tries again.
		_, _ = n.client.join(ctx, n.session, sent)
	}
}

// sessionToken returns the token with which a session continues after the error, if there is one.
func (e *Error) sessionToken() []byte {
	token, err := base64.StdEncoding.DecodeString(e.Metadata["session_token"])
	if err != nil {
		return nil
	}
	return token
}

type sessionReply interface {
	proto.Message
	GetSessionToken() []byte
}

// call sends a request in the namespace's session. token points to the request's field for it.
func (n *Namespace) call(
	ctx context.Context, method string, request proto.Message, token *[]byte, reply sessionReply,
) *Error {
	if n.session != nil {
		// It also covers the calls that join tokens.
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, n.client.timeout)
		defer cancel()
	}
	sent, err := n.client.shrink(ctx, n.session, maxTokens)
	if err != nil {
		return err
	}
	*token = pack(sent)
	if err := n.client.call(ctx, method, request, reply); err != nil {
		n.sessionFailed(ctx, sent, err)
		return err
	}
	n.session.replace(sent, reply.GetSessionToken())
	return nil
}
