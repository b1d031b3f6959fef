//! Mutual identification of nodes, verified before anything else in a message is processed.
//!
//! A node that is connected to a wrong cluster, to a wrong region or to itself would corrupt a
//! group. A node that returns under its old id with an empty directory is even more dangerous: it
//! has lost its votes and the entries that it acknowledged, and could help to elect a leader that
//! lacks acknowledged writes. So every data directory has a random id, each node stores the
//! directory ids of its peers in a small file, and each message names both its sender and its
//! receiver. The first contact is trusted; any later difference is rejected permanently. A node
//! that has lost its directory needs a new node id.
//!
//! Invariants:
//! * A directory id is durable before the first message of that peer is answered.
//! * The file is replaced atomically, so that a crash leaves either the old or the new one.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;

use parking_lot::Mutex;
use tombolo_core::NodeId;
use tombolo_core::roster::Roster;
use tombolo_files::Access;
use tombolo_proto::internal::v1 as pb;
use tonic::Status;

use crate::fence::Fence;

const FILE: &str = "peers";
const FILE_HEADER: &str = "tombolo peers 1";

/// The identity of this node.
#[derive(Clone, Debug)]
pub(crate) struct Local {
    pub(crate) cluster_id: String,
    pub(crate) region: String,
    pub(crate) region_number: u32,
    pub(crate) region_joins: Option<bool>,
    pub(crate) node_id: u64,
    pub(crate) directory_id: String,
    pub(crate) shard_count: u32,
}

/// The reason a caller is rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum IdentityError {
    #[error("the message has no identity")]
    Missing,
    #[error("{what} differ: the caller has {theirs}, this node has {ours}")]
    Differs { what: &'static str, theirs: String, ours: String },
    #[error("this node does not know node {0} of its region")]
    UnknownNode(u64),
    #[error(
        "node {0} was removed from its region; to return, it needs an empty data directory and \
         `--join`"
    )]
    Removed(u64),
    #[error(
        "node {node} has a different data directory than before: start it with an empty one and \
         `--join` or `join_at`, so that it gets a new node id; with TLS, its certificate needs that id"
    )]
    OtherDirectory { node: u64 },
    #[error("the caller's certificate is not that of node {node} of region `{region}`")]
    Certificate { node: u64, region: String },
    #[error("cannot store the directory id of node {node}: {problem}")]
    NotStored { node: u64, problem: String },
}

/// Response metadata that marks an error which only a new node id can resolve.
const NEEDS_NEW_ID: &str = "needs-new-node-id";
/// Its value if the node was removed.
const REMOVED: &str = "removed";

impl From<IdentityError> for Status {
    fn from(error: IdentityError) -> Self {
        let mut status = match &error {
            IdentityError::Missing => Self::invalid_argument(error.to_string()),
            IdentityError::Certificate { .. } => Self::permission_denied(error.to_string()),
            IdentityError::Differs { .. }
            | IdentityError::UnknownNode(_)
            | IdentityError::Removed(_)
            | IdentityError::OtherDirectory { .. } => Self::failed_precondition(error.to_string()),
            IdentityError::NotStored { .. } => Self::internal(error.to_string()),
        };
        let reason = match error {
            IdentityError::OtherDirectory { .. } => "1",
            IdentityError::Removed(_) => REMOVED,
            _ => return status,
        };
        let reason = tonic::metadata::MetadataValue::from_static(reason);
        status.metadata_mut().insert(NEEDS_NEW_ID, reason);
        status
    }
}

/// Whether a peer rejected this node because it has stored another directory id for it.
pub(crate) fn needs_new_id(status: &Status) -> bool {
    status.metadata().contains_key(NEEDS_NEW_ID)
}

/// Whether a peer rejected this node because it was removed from the region.
pub(crate) fn was_removed(status: &Status) -> bool {
    status.metadata().get(NEEDS_NEW_ID).is_some_and(|reason| reason == REMOVED)
}

/// This node's identity, and the known directory ids of its peers.
#[derive(Debug)]
pub(crate) struct Identities {
    pub(crate) fence: Fence,
    /// Whether a peer has said that this node [needs a new id](needs_new_id).
    pub(crate) is_rejected: AtomicBool,
    local: Local,
    file: PathBuf,
    known: Mutex<Known>,
    /// [`Local::region_joins`], until the region's data has settled it.
    region_joins: Mutex<Option<bool>>,
}

/// The other nodes of the region.
#[derive(Debug, Default)]
struct Known {
    /// Each with its directory id, if that is known.
    peers: BTreeMap<u64, Option<String>>,
    /// Tells removed nodes from new ones.
    roster: Option<Roster>,
}

impl Identities {
    /// Loads the directory ids stored in `dir`. Those of other nodes stay in the file.
    pub(crate) fn open(
        local: Local,
        dir: &Path,
        peers: &[u64],
        fence: Fence,
    ) -> Result<Self, io::Error> {
        tombolo_files::create_dir(dir)?;
        let file = dir.join(FILE);
        let mut known = read_file(&file)?;
        let peers = peers.iter().map(|peer| (*peer, known.remove(peer))).collect();
        let region_joins = Mutex::new(local.region_joins);
        Ok(Self {
            is_rejected: AtomicBool::new(false),
            fence,
            local,
            file,
            known: Mutex::new(Known { peers, roster: None }),
            region_joins,
        })
    }

    /// Stops stating and comparing whether the region joins a cluster.
    pub(crate) fn settle_join(&self) {
        *self.region_joins.lock() = None;
    }

    /// Replaces the nodes of the region by those of its roster, except nodes that were removed but are
    /// still `members` of a group, and newer ones.
    pub(crate) fn follow(&self, roster: &Roster, members: &BTreeSet<u64>) {
        let mut known = self.known.lock();
        known.roster = (0 < roster.next_id).then(|| roster.clone());
        known.peers.retain(|peer, _| members.contains(peer) || !roster.has_used(NodeId(*peer)));
        let nodes = roster.connected(members).filter(|(id, _)| id.0 != self.local.node_id);
        for (id, node) in nodes {
            let directory = known.peers.entry(id.0).or_default();
            *directory = node.known_directory().map(str::to_owned).or(directory.take());
        }
    }

    /// Returns the known directory ids, with that of this node.
    pub(crate) fn directories(&self) -> BTreeMap<NodeId, String> {
        let known = self.known.lock();
        let peers = known.peers.iter();
        let peers = peers.filter_map(|(&id, directory)| Some((NodeId(id), directory.clone()?)));
        let own = (NodeId(self.local.node_id), self.local.directory_id.clone());
        peers.chain([own]).collect()
    }

    /// Returns all nodes of the region, ascending.
    pub(crate) fn nodes(&self) -> Vec<u64> {
        let mut nodes: Vec<u64> = self.known.lock().peers.keys().copied().collect();
        nodes.push(self.local.node_id);
        nodes.sort_unstable();
        nodes
    }

    pub(crate) fn local(&self) -> &Local {
        &self.local
    }

    /// Whether the directory id of `peer` is known, so that messages can be addressed to it.
    pub(crate) fn is_known(&self, peer: u64) -> bool {
        self.known.lock().peers.get(&peer).is_some_and(Option::is_some)
    }

    /// Whether a forced recovery has declared a peer lost. A group may still list it.
    pub(crate) fn is_lost(&self, peer: u64) -> bool {
        self.known
            .lock()
            .peers
            .get(&peer)
            .and_then(Option::as_deref)
            .is_some_and(|it| self.fence.has(it))
    }

    /// Returns the identity to send to `peer`.
    pub(crate) fn identity_for(&self, peer: u64) -> pb::Identity {
        let to_directory = self.known.lock().peers.get(&peer).cloned().flatten();
        let to_directory = to_directory.unwrap_or_default();
        pb::Identity {
            cluster_id: self.local.cluster_id.clone(),
            region: self.local.region.clone(),
            from_node: self.local.node_id,
            to_node: peer,
            from_directory: self.local.directory_id.clone(),
            shard_count: self.local.shard_count,
            to_directory,
            region_number: self.local.region_number,
            region_joins: *self.region_joins.lock(),
        }
    }

    /// Whether a message is for another data directory than that of this node.
    pub(crate) fn is_for_other_directory(&self, identity: &pb::Identity) -> bool {
        !identity.to_directory.is_empty() && identity.to_directory != self.local.directory_id
    }

    /// Verifies a caller, and stores its directory id at the first contact. Returns its node id.
    pub(crate) fn accept(&self, identity: Option<&pb::Identity>) -> Result<u64, IdentityError> {
        let identity = identity.ok_or(IdentityError::Missing)?;
        let local = &self.local;
        // First, because a node that lost its disk may have created another cluster.
        let is_for_node = identity.region == local.region && identity.to_node == local.node_id;
        if is_for_node && self.is_for_other_directory(identity) {
            return Err(IdentityError::OtherDirectory { node: local.node_id });
        }
        check_equal("cluster ids", &identity.cluster_id, &local.cluster_id)?;
        check_equal("regions", &identity.region, &local.region)?;
        check_equal("node ids of the callee", &identity.to_node, &local.node_id)?;
        check_equal("shard counts", &identity.shard_count, &local.shard_count)?;
        if identity.from_node == local.node_id {
            return Err(IdentityError::UnknownNode(identity.from_node));
        }
        self.verify_directory(identity.from_node, &identity.from_directory)?;
        // Earlier versions state neither.
        if identity.region_number != 0 {
            let what = "numbers of the region in [[regions]]";
            check_equal(what, &identity.region_number, &local.region_number)?;
        }
        if let Some((theirs, ours)) = identity.region_joins.zip(*self.region_joins.lock()) {
            check_equal("the settings `join`", &theirs, &ours)?;
        }
        Ok(identity.from_node)
    }

    /// Compares a peer's directory id with the known one, or stores it.
    pub(crate) fn verify_directory(&self, node: u64, directory: &str) -> Result<(), IdentityError> {
        if self.fence.has(directory) {
            return Err(IdentityError::Removed(node));
        }
        let mut known = self.known.lock();
        let Known { peers, roster } = &mut *known;
        let is_used = roster.as_ref().map(|it| it.has_used(NodeId(node)));
        if is_used == Some(false) && !directory.is_empty() {
            // This node's roster is older than the other one, and only its leader can send the next.
            peers.entry(node).or_insert_with(|| Some(directory.to_owned()));
        }
        let Some(known) = peers.get_mut(&node) else {
            let was_removed = is_used == Some(true);
            let error =
                if was_removed { IdentityError::Removed } else { IdentityError::UnknownNode };
            return Err(error(node));
        };
        match known {
            Some(known) if known == directory => Ok(()),
            Some(_) => Err(IdentityError::OtherDirectory { node }),
            None if directory.is_empty() || directory.contains(char::is_whitespace) => {
                Err(IdentityError::Missing)
            }
            None => {
                *known = Some(directory.to_owned());
                // This happens once per peer and directory, so the lock may be held during the
                // write.
                let written = write_file(&self.file, peers);
                if let Err(problem) = written {
                    peers.insert(node, None);
                    let problem = problem.to_string();
                    return Err(IdentityError::NotStored { node, problem });
                }
                Ok(())
            }
        }
    }
}

fn check_equal<T: PartialEq + ToString>(
    what: &'static str,
    theirs: &T,
    ours: &T,
) -> Result<(), IdentityError> {
    if theirs == ours {
        return Ok(());
    }
    Err(IdentityError::Differs { what, theirs: theirs.to_string(), ours: ours.to_string() })
}

fn read_file(file: &Path) -> Result<BTreeMap<u64, String>, io::Error> {
    let text = match fs::read_to_string(file) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(BTreeMap::new()),
        Err(error) => return Err(error),
    };
    let damaged = || {
        let problem = format!("{}: damaged", file.display());
        io::Error::new(io::ErrorKind::InvalidData, problem)
    };
    let mut lines = text.lines();
    if lines.next() != Some(FILE_HEADER) {
        return Err(damaged());
    }
    let mut known = BTreeMap::new();
    for line in lines {
        let (node, directory) = line.split_once(' ').ok_or_else(damaged)?;
        known.insert(node.parse().map_err(|_| damaged())?, directory.to_owned());
    }
    Ok(known)
}

fn write_file(file: &Path, peers: &BTreeMap<u64, Option<String>>) -> Result<(), io::Error> {
    // Keeps the ids of peers that are not configured now: they may return.
    let mut known = read_file(file)?;
    for (node, directory) in peers {
        if let Some(directory) = directory {
            known.insert(*node, directory.clone());
        }
    }
    let mut text = format!("{FILE_HEADER}\n");
    for (node, directory) in known {
        text.push_str(&format!("{node} {directory}\n"));
    }
    tombolo_files::replace_own(file, text.as_bytes(), Access::Default)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(node_id: u64, directory: &str, dir: &Path) -> Identities {
        let local = Local {
            cluster_id: "c".to_owned(),
            region: "us".to_owned(),
            region_number: 1,
            region_joins: Some(false),
            node_id,
            directory_id: directory.to_owned(),
            shard_count: 4,
        };
        let peers: Vec<u64> = [1, 2, 3].into_iter().filter(|peer| *peer != node_id).collect();
        Identities::open(local, dir, &peers, Fence::default()).unwrap()
    }

    #[test]
    fn a_peer_is_accepted_only_with_its_first_directory_even_after_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let dir_two = tempfile::tempdir().unwrap();
        let call = |directory: &str| node(2, directory, dir_two.path()).identity_for(1);

        assert_eq!(node(1, "a", dir.path()).accept(Some(&call("b"))), Ok(2));
        let restarted = node(1, "a", dir.path());

        assert_eq!(restarted.accept(Some(&call("b"))), Ok(2));
        assert_eq!(
            restarted.accept(Some(&call("other"))),
            Err(IdentityError::OtherDirectory { node: 2 })
        );
    }

    #[test]
    fn a_node_with_a_new_directory_rejects_messages_for_the_old_one() {
        let dir = tempfile::tempdir().unwrap();
        let caller = node(2, "b", dir.path());
        caller.verify_directory(1, "a").unwrap();
        let fresh = tempfile::tempdir().unwrap();

        let error = node(1, "new", fresh.path()).accept(Some(&caller.identity_for(1))).unwrap_err();

        assert_eq!(error, IdentityError::OtherDirectory { node: 1 });
        assert!(needs_new_id(&Status::from(error)));
    }

    #[test]
    fn callers_with_another_cluster_region_shard_count_or_target_are_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let accepting = node(1, "a", dir.path());
        let other = tempfile::tempdir().unwrap();
        let good = node(2, "b", other.path()).identity_for(1);
        let bad = [
            pb::Identity { cluster_id: "x".to_owned(), ..good.clone() },
            pb::Identity { region: "eu".to_owned(), ..good.clone() },
            pb::Identity { to_node: 3, ..good.clone() },
            pb::Identity { shard_count: 8, ..good.clone() },
            pb::Identity { region_number: 2, ..good.clone() },
            pb::Identity { region_joins: Some(true), ..good.clone() },
        ];

        for identity in bad {
            let error = accepting.accept(Some(&identity)).unwrap_err();
            assert!(matches!(error, IdentityError::Differs { .. }), "{error}");
        }
        let unknown = pb::Identity { from_node: 9, ..good.clone() };
        assert_eq!(accepting.accept(Some(&unknown)), Err(IdentityError::UnknownNode(9)));
        assert_eq!(accepting.accept(None), Err(IdentityError::Missing));
        assert_eq!(accepting.accept(Some(&good)), Ok(2));
        let of_earlier_version = pb::Identity { region_number: 0, region_joins: None, ..good };
        assert_eq!(accepting.accept(Some(&of_earlier_version)), Ok(2));
    }

    #[test]
    fn a_damaged_file_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(FILE), "nonsense").unwrap();
        assert!(read_file(&dir.path().join(FILE)).is_err());
    }
}
