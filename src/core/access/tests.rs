use std::{collections::BTreeSet, sync::Arc};

use bytes::Bytes;
use proptest::prelude::*;

use super::{policy::Merge, *};
use crate::hlc::HybridTime;

const NAMESPACES: [NamespaceId; 3] = [NamespaceId::DEFAULT, NamespaceId(16), NamespaceId(17)];

/// Short keys of few different bytes, so that prefixes and ranges often meet.
pub(crate) fn any_key() -> impl Strategy<Value = Bytes> {
    let byte = prop::sample::select(vec![0, 1, b'a', b'b', 0xfe, 0xff]);
    prop::collection::vec(byte, 0..4).prop_map(Bytes::from)
}

pub(crate) fn any_grant() -> impl Strategy<Value = Grant> {
    let verb = prop::sample::select(Verb::ALL.to_vec());
    let namespace = prop::option::weighted(0.7, prop::sample::select(NAMESPACES.to_vec()));
    (verb, namespace, any_key()).prop_map(|(verb, namespace, prefix)| {
        let grant = Grant { verb, namespace, prefix };
        if grant.is_valid() { grant } else { Grant::everywhere(verb) }
    })
}

pub(crate) fn any_grants() -> impl Strategy<Value = BTreeSet<Grant>> {
    // Administrators may do everything, so they must be rare.
    let grant = prop_oneof![9 => any_grant().prop_filter("rare", |it| it.verb != Verb::Admin),
        1 => any_grant()];
    prop::collection::btree_set(grant, 0..6)
}

/// The rule in its simplest form.
fn allows(grants: &BTreeSet<Grant>, verb: Verb, namespace: NamespaceId, key: &[u8]) -> bool {
    grants.iter().any(|grant| {
        grant.verb.includes(verb)
            && grant.namespace.is_none_or(|granted| granted == namespace)
            && key.starts_with(&grant.prefix)
    })
}

fn any_question() -> impl Strategy<Value = (Verb, NamespaceId, Bytes)> {
    let verb = prop::sample::select(vec![Verb::Read, Verb::Write]);
    (verb, prop::sample::select(NAMESPACES.to_vec()), any_key())
}

proptest! {
    #[test]
    fn a_key_is_allowed_exactly_if_a_grant_covers_it(
        grants in any_grants(), (verb, namespace, key) in any_question(),
    ) {
        let expected = allows(&grants, verb, namespace, &key);
        let grants = Grants::new(grants);
        prop_assert_eq!(grants.for_key(verb, namespace, &key).is_some(), expected);
        if expected {
            prop_assert!(grants.has(verb) && grants.has_in(verb, namespace));
        }
    }

    #[test]
    fn a_range_is_allowed_exactly_if_all_its_keys_are(
        grants in any_grants(),
        (verb, namespace, start) in any_question(),
        end in prop::option::of(any_key()),
        keys in prop::collection::vec(any_key(), 20),
    ) {
        let is_in_range =
            |key: &Bytes| start <= *key && end.as_ref().is_none_or(|end| key < end);
        let index = Grants::new(grants.clone());
        match index.first_forbidden(verb, namespace, &start, end.as_deref()) {
            Some(key) => {
                prop_assert!(is_in_range(&key) && !allows(&grants, verb, namespace, &key));
                for earlier in keys.iter().filter(|it| is_in_range(it) && **it < key) {
                    prop_assert!(allows(&grants, verb, namespace, earlier));
                }
            }
            None => {
                for key in keys.iter().filter(|it| is_in_range(it)) {
                    prop_assert!(allows(&grants, verb, namespace, key), "{key:?}");
                }
            }
        }
    }

    #[test]
    fn a_merged_role_allows_exactly_what_both_versions_allow(
        left in any_grants(), right in any_grants(), (verb, namespace, key) in any_question(),
    ) {
        let role = |grants| Role { name: "role".to_owned(), grants };
        let merged = role(left.clone()).merge(role(right.clone()));
        let allowed = |grants: &BTreeSet<Grant>| allows(grants, verb, namespace, &key);
        prop_assert_eq!(allowed(&merged.grants), allowed(&left) && allowed(&right));
        for verb in Verb::ALL {
            let allowed = |it: &BTreeSet<Grant>| Grants::new(it.clone()).for_cluster(verb).is_some();
            prop_assert_eq!(allowed(&merged.grants), allowed(&left) && allowed(&right));
        }
    }

    #[test]
    fn a_merged_policy_never_exceeds_a_version(
        roles in prop::collection::vec(any_grants(), 3),
        versions in prop::collection::vec(
            (prop::collection::btree_set(0_usize..3, 0..4), any::<bool>()), 1..4),
        narrowed in prop::collection::vec(prop::option::of(any_grants()), 1..4),
        (verb, namespace, key) in any_question(),
    ) {
        let roles: Vec<Role> = roles
            .into_iter()
            .enumerate()
            .map(|(index, grants)| Role { name: index.to_string(), grants })
            .collect();
        let user = |(roles, disabled): &(BTreeSet<usize>, bool)| User {
            name: "app".to_owned(),
            roles: roles.iter().map(ToString::to_string).collect(),
            disabled: *disabled,
        };
        let token = |grants: &Option<BTreeSet<Grant>>| Token { grants: grants.clone(), ..token() };
        let allowed = |user: User, token: Token| {
            let policy = AccessPolicy::new(vec![user], roles.clone(), vec![token]);
            let by_user = policy.user_grants("app");
            let by_token = policy.token_grants(TokenId(1), HybridTime::ZERO).ok();
            [by_user, by_token].map(|it: Option<&Arc<Grants>>| {
                it.is_some_and(|grants| grants.for_key(verb, namespace, &key).is_some())
            })
        };
        let merged_user = versions.iter().map(user).reduce(Merge::merge).unwrap();
        let merged_token = narrowed.iter().map(token).reduce(Merge::merge).unwrap();
        let [by_user, by_token] = allowed(merged_user, merged_token);
        prop_assert!(by_user || !by_token, "a token exceeds its owner");
        for (version, grants) in versions.iter().flat_map(|it| narrowed.iter().map(move |n| (it, n))) {
            let version = allowed(user(version), token(grants));
            prop_assert!(version[0] || !by_user);
            prop_assert!(version[1] || !by_token);
        }
    }
}

fn time(ms: u64) -> HybridTime {
    HybridTime::new(ms, 0).unwrap()
}

fn secret() -> Secret {
    Secret { id: TokenId(1), bytes: [7; 32] }
}

fn token() -> Token {
    Token {
        id: TokenId(1),
        hash: secret().hash(),
        owner: "app".to_owned(),
        created: HybridTime::ZERO,
        expires: time(1000),
        grants: None,
        disabled: false,
    }
}

fn user(name: &str, roles: &[&str]) -> User {
    let roles = roles.iter().map(|&role| role.to_owned()).collect();
    User { name: name.to_owned(), roles, disabled: false }
}

fn role(name: &str, grant: Grant) -> Role {
    Role { name: name.to_owned(), grants: [grant].into() }
}

#[test]
fn a_token_is_refused_if_it_is_wrong_expired_or_revoked_or_its_owner_is_disabled() {
    let reader = role("reader", Grant::everywhere(Verb::Read));
    let policy =
        |user: User, token| AccessPolicy::new(vec![user], vec![reader.clone()], vec![token]);
    let check = |policy: &AccessPolicy, secret: &Secret, ms| {
        let token = policy.authenticate(secret)?;
        policy.token_grants(token.id, time(ms)).map(|grants| grants.has(Verb::Read))
    };
    let app = || user("app", &["reader"]);
    let valid = policy(app(), token());
    assert_eq!(check(&valid, &secret(), 999), Ok(true));
    assert_eq!(check(&valid, &secret(), 1000), Err(TokenError::Expired));
    let wrong = Secret { bytes: [8; 32], ..secret() };
    let unknown = Secret { id: TokenId(2), ..secret() };
    for secret in [wrong, unknown] {
        assert_eq!(check(&valid, &secret, 1), Err(TokenError::Unknown));
    }
    let revoked = policy(app(), Token { disabled: true, ..token() });
    assert_eq!(check(&revoked, &secret(), 1), Err(TokenError::Revoked));
    for owner in [User { disabled: true, ..app() }, user("other", &["reader"])] {
        assert_eq!(check(&policy(owner, token()), &secret(), 1), Err(TokenError::NoOwner));
    }
}

#[test]
fn a_revocation_beats_a_concurrent_grant() {
    let granted = user("app", &["reader", "writer"]);
    let revoked = User { disabled: true, ..user("app", &["reader"]) };
    assert!(granted.clone().merge(revoked.clone()).disabled);
    assert!(revoked.merge(granted).disabled);
    let prolonged = Token { expires: time(9000), ..token() };
    let merged = prolonged.merge(Token { disabled: true, ..token() });
    assert!(merged.disabled && merged.expires == time(1000));
}

#[test]
fn only_administrators_have_access_to_the_systems_namespaces() {
    let everything = [Verb::Read, Verb::Write, Verb::Operate].map(Grant::everywhere);
    let admin = Grants::new([Grant::everywhere(Verb::Admin)]);
    for namespace in [NamespaceId::CATALOG, NamespaceId::ACCESS] {
        let grants = Grants::new(everything.clone());
        assert_eq!(grants.first_forbidden(Verb::Read, namespace, b"a", None), Some("a".into()));
        assert!(!grants.has_in(Verb::Read, namespace));
        assert_eq!(admin.first_forbidden(Verb::Read, namespace, b"", None), None);
    }
}

#[test]
fn verbs_for_the_cluster_have_neither_a_namespace_nor_a_prefix() {
    let namespace = Some(NamespaceId(16));
    let grant = Grant { namespace, ..Grant::everywhere(Verb::Admin) };
    assert!(!grant.is_valid());
    assert_eq!(Grants::new([grant]), Grants::default());
}

#[test]
fn names_are_dns_labels() {
    for good in ["app", "a-1_b", &"x".repeat(63)] {
        assert!(is_name(good), "{good}");
    }
    for bad in ["", "App", "a.b", "a b", "*", &"x".repeat(64)] {
        assert!(!is_name(bad), "{bad}");
    }
}
