//! Tokens that clients send and keep.
//!
//! A server decodes most tokens only if their MAC is valid, which no fuzzer would guess. So the
//! inputs are the content of tokens, and get a valid MAC here: in a cluster without a secret, any
//! client can compute it.

use bytes::Bytes;
use tombolo_core::{
    NamespaceId,
    access::Secret,
    codec::Reader,
    token::{
        ResumeToken, SessionToken, TokenKey, authenticated, decode_context, decode_decision,
        decode_page, decode_split, encode_context, encode_decision, encode_page, encode_split,
        merge as merge_tokens,
    },
};

use crate::round_trip;

const NAMESPACE: NamespaceId = NamespaceId(9);
const USER_KEY: &[u8] = b"key";

fn key() -> TokenKey {
    TokenKey::without_secret("fuzz")
}

/// A token of any kind; the kind is its first byte.
pub(crate) fn decode(content: Bytes) -> bool {
    let key = key();
    let _ = SessionToken::decode(&key, &content);

    let token = authenticated(&key, &content, &[]);
    let context = authenticated(&key, &content, &[&NAMESPACE.0.to_le_bytes(), USER_KEY]);
    let session = round_trip(&token, |it| SessionToken::decode(&key, it), |it| it.encode(&key));
    let resume = round_trip(&token, |it| ResumeToken::decode(&key, it), |it| it.encode(&key));
    let page = round_trip(
        &token,
        |it| decode_page(&key, it),
        |(request, next)| encode_page(&key, *request, next),
    );
    let decision = round_trip(
        &token,
        |it| decode_decision(&key, it),
        |&(region, member)| encode_decision(&key, region, member),
    );
    let context = round_trip(
        &context,
        |it| decode_context(&key, NAMESPACE, USER_KEY, it),
        |it| encode_context(&key, NAMESPACE, USER_KEY, it),
    );
    let split = round_trip(&token, |it| decode_split(&key, it), |&count| encode_split(&key, count));
    let accepted = [
        session.is_some(),
        resume.is_some(),
        page.is_some(),
        decision.is_some(),
        split.is_some(),
        context.is_some(),
        is_access_token(&content),
    ];
    let kinds = accepted.into_iter().filter(|is_accepted| *is_accepted).count();
    assert!(kinds <= 1, "one token is valid as {kinds} kinds: {accepted:?}");
    kinds == 1
}

/// An access token, which has no MAC.
fn is_access_token(content: &[u8]) -> bool {
    let Ok(text) = str::from_utf8(content) else { return false };
    let Some(secret) = Secret::parse(text) else { return false };
    assert_eq!(secret.expose(), text, "two texts of one token");
    true
}

/// Tokens of concurrent replies, each with a length before it. The client merges them without a
/// key, and the server decodes the result.
pub(crate) fn merge(input: Bytes) -> bool {
    let _ = merge_tokens(&[&input]);

    let key = key();
    let mut reader = Reader::new("inputs", input);
    let contents = std::iter::from_fn(|| reader.bytes().ok());
    let tokens: Vec<Bytes> = contents.map(|content| authenticated(&key, &content, &[])).collect();
    let mut parts: Vec<&[u8]> = tokens.iter().map(|token| &token[..]).collect();
    let Ok(merged) = merge_tokens(&parts) else { return false };

    parts.reverse();
    assert_eq!(merge_tokens(&parts).as_ref(), Ok(&merged), "merged in another order");
    parts.push(&merged);
    assert_eq!(merge_tokens(&parts).as_ref(), Ok(&merged), "merged again");
    // Tokens of another cluster can be merged, but not decoded.
    let decoded: Result<Vec<_>, _> =
        tokens.iter().map(|token| SessionToken::decode(&key, token)).collect();
    let joined = decoded.map(|parts| {
        let mut joined = SessionToken::default();
        parts.iter().for_each(|part| joined.join(part));
        joined
    });
    let found = SessionToken::decode(&key, &merged);
    assert_eq!(found.as_ref().ok(), joined.as_ref().ok(), "the union of all tokens");
    joined.is_ok_and(|joined| !joined.is_empty())
}
