//! The rules for the keys of a region's nodes.

use tombolo_proto::v1;

use crate::code::Code;

/// The problems of one of the `nodes`, with their texts.
pub(crate) fn faults(node: &v1::Node, nodes: &[v1::Node]) -> Vec<(Code, String)> {
    let (id, mut faults) = (node.node_id, Vec::new());
    let Some(own) = &node.encryption else { return faults };
    if !own.key_problem.is_empty() {
        let text = format!(
            "node {id} would not start again, because it cannot get its master key {}: {}",
            own.master_key_id, own.key_problem
        );
        faults.push((Code::MasterKeyUnavailable, text));
    }
    if !own.renewal_problem.is_empty() {
        let text = format!("node {id} cannot renew its data keys: {}", own.renewal_problem);
        faults.push((Code::KeyRenewalFailing, text));
    }
    if !own.encrypted && nodes.iter().any(is_encrypted) {
        let text = format!(
            "node {id} is not encrypted, although others in its region are; replace it with a node \
             that has a key"
        );
        faults.push((Code::NodeNotEncrypted, text));
    }
    faults
}

/// Whether a node is known to encrypt its files.
pub fn is_encrypted(node: &v1::Node) -> bool {
    node.encryption.as_ref().is_some_and(|it| it.encrypted)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Facts, is_warning};

    /// The code and node of each problem, and whether it is only a warning.
    fn problems(states: &[Option<v1::NodeEncryption>]) -> Vec<(String, u64, bool)> {
        let state = v1::NodeState::Up.into();
        let node =
            |(node_id, encryption)| v1::Node { node_id, state, encryption, ..Default::default() };
        let nodes = &Vec::from_iter((1..).zip(states.iter().cloned()).map(node));
        let problems = Facts { nodes, ..Facts::default() }.problems();
        let row = |it: &v1::Problem| {
            (it.code.clone(), it.subject.as_ref().unwrap().node_id, is_warning(it))
        };
        problems.iter().map(row).collect()
    }

    fn encrypted() -> v1::NodeEncryption {
        v1::NodeEncryption { encrypted: true, ..Default::default() }
    }

    #[test]
    fn a_plain_node_is_a_warning_only_beside_an_encrypted_one() {
        let plain = || Some(v1::NodeEncryption::default());
        assert!(problems(&[plain(), plain(), None]).is_empty());
        assert!(problems(&[Some(encrypted()), None]).is_empty());
        let expected = [("NODE_NOT_ENCRYPTED".to_owned(), 2, true)];
        assert_eq!(problems(&[Some(encrypted()), plain()]), expected);
    }

    #[test]
    fn a_missing_key_is_a_problem_and_a_failing_renewal_a_warning() {
        let failing = v1::NodeEncryption { renewal_problem: "full".to_owned(), ..encrypted() };
        let lost = v1::NodeEncryption { key_problem: "gone".to_owned(), ..encrypted() };
        let expected = [
            ("MASTER_KEY_UNAVAILABLE".to_owned(), 2, false),
            ("KEY_RENEWAL_FAILING".to_owned(), 1, true),
        ];
        assert_eq!(problems(&[Some(failing), Some(lost)]), expected);
    }
}
