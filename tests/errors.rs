//! The error reasons and their reference page.

use std::collections::BTreeSet;
use tombolo_service::reason::{self, Reason, Retry};
use tonic::{Code, Status};

#[test]
fn the_reference_page_matches_the_code() {
    crate::docs::assert_generated("docs/reference/errors.md", &reason::render_markdown());
}

#[test]
fn every_reason_has_a_unique_well_formed_name_that_parses_back() {
    let names: BTreeSet<_> = Reason::ALL.iter().map(|reason| reason.as_str()).collect();
    assert_eq!(names.len(), Reason::ALL.len());
    for &reason in Reason::ALL {
        let name = reason.as_str();
        assert!(name.bytes().all(|byte| byte.is_ascii_uppercase() || byte == b'_'), "{name}");
        assert!((1..=63).contains(&name.len()), "{name}");
        assert_eq!(Reason::parse(name), Some(reason));
        assert!(reason.meaning().ends_with('.') && reason.action().ends_with('.'), "{name}");
    }
    assert_eq!(Reason::parse("key_empty"), None);
    assert_eq!(Reason::parse(""), None);
}

#[test]
fn every_reason_survives_encoding_and_decoding() {
    for &reason in Reason::ALL {
        let sent = reason.status("message", &[("key", "value".into())]);
        let mut headers = tonic::codegen::http::HeaderMap::new();
        sent.add_header(&mut headers).unwrap();

        let received = Status::from_header_map(&headers).unwrap();

        assert_eq!(Reason::of(&received), Some(reason));
        assert_eq!(received.code(), reason.code());
    }
}

#[test]
fn status_codes_match_the_retry_rules_of_client_libraries() {
    for &reason in Reason::ALL {
        let name = reason.as_str();
        match reason.retry() {
            Retry::Never | Retry::AfterRead => {
                assert_eq!(reason.retry_delay(), None, "{name} must not invite a retry");
                assert_ne!(reason.code(), Code::Unavailable, "{name}: generic clients retry that");
            }
            Retry::Anywhere => {
                let code = reason.code();
                assert!(matches!(code, Code::Unavailable | Code::ResourceExhausted), "{name}");
            }
            Retry::SameRequestId => {
                let code = reason.code();
                let unknown = [Code::Unavailable, Code::DeadlineExceeded, Code::Internal];
                assert!(unknown.contains(&code), "{name}: {code:?} means that nothing was written");
            }
        }
    }
}
