//! Chooses the shards of a data directory from which a dump reads, so that it reads no key twice.
//!
//! During a split, a directory may have a parent, its children, or some of each. Keys come from the
//! youngest shard that has them.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Display,
    sync::Arc,
};

use tombolo_core::{
    NodeId, ShardId,
    key_hash::SHARDS_MAX,
    roster::{Hosts, Roster},
    split::{Position, ShardMap, ShardTree},
};
use tombolo_storage::ShardStore;

/// The keys of one shard.
pub(super) struct Part {
    /// The shard itself, or an ancestor.
    pub(super) source: ShardStore,
    /// Selects the keys in an ancestor.
    pub(super) position: Option<Position>,
}

/// The wanted shards and the incomplete ones among them, or a text that names the missing ones. An
/// incomplete one is read only if it is named: it may be the last copy. `owner`: the id of the directory.
pub(super) fn select(
    shards: Vec<ShardStore>,
    named: &[ShardId],
    owner: Option<&str>,
) -> Result<(Vec<Part>, Vec<ShardId>), String> {
    let directory = Directory::new(shards, owner);
    let all = directory.all();
    let wanted = if named.is_empty() { all.clone() } else { directory.resolve(named) };
    let is_usable = |id| {
        if named.is_empty() { directory.is_complete(id) } else { directory.part(id).is_some() }
    };
    let lacking = Vec::from_iter(
        wanted.iter().filter(|&&id| !is_usable(id)).map(|&id| directory.describe(id)),
    );
    if !lacking.is_empty() {
        let advice = match list(all.iter().filter(|&&id| directory.is_complete(id)), ",").as_str() {
            "" => "each shard with --shards".to_owned(),
            complete => format!("what it has with --shards {complete}, and each other shard"),
        };
        return Err(format!(
            "it lacks {}; dump {advice} from one of its nodes",
            lacking.join(", ")
        ));
    }
    let parts = wanted.iter().filter_map(|&id| directory.part(id)).collect();
    Ok((parts, wanted.into_iter().filter(|&id| !directory.is_complete(id)).collect()))
}

struct Directory {
    /// The shards with user data.
    present: BTreeMap<ShardId, ShardStore>,
    roster: Arc<Roster>,
    node: Option<NodeId>,
    map: ShardMap,
}

impl Directory {
    fn new(shards: Vec<ShardStore>, owner: Option<&str>) -> Self {
        let rosters = shards.iter().map(|shard| shard.watch_roster().borrow().clone());
        let roster = rosters.max_by_key(|roster| roster.version).unwrap_or_default();
        let mut nodes = roster.nodes.iter().chain(&roster.removed);
        let node = nodes.find(|(_, it)| Some(it.directory.as_str()) == owner).map(|(id, _)| *id);
        let sealed = || shards.iter().find_map(|it| Some(it.sealed()?.seal.tree));
        let tree = roster.split.as_ref().map(|it| it.tree).or_else(sealed);
        // Without a split, every shard is a founding one.
        let tree = tree.unwrap_or_else(|| ShardTree::new(SHARDS_MAX));
        let ids = roster.placement.shards.keys().copied().chain(shards.iter().map(ShardStore::id));
        let map = ShardMap::with_shards(tree, ids);
        let present = shards.into_iter().filter(|it| !it.has_deleted_user_data());
        Self { present: present.map(|it| (it.id(), it)).collect(), roster, node, map }
    }

    /// The shards with the region's keys. Without placement, every node has every shard.
    fn all(&self) -> BTreeSet<ShardId> {
        self.resolve(self.roster.placement.shards.keys().chain(self.present.keys()))
    }

    /// Replaces shards that have split by their descendants, and leaves out those within others.
    fn resolve<'a>(&self, ids: impl IntoIterator<Item = &'a ShardId>) -> BTreeSet<ShardId> {
        let leaves =
            |&id: &ShardId| if self.map.has_split(id) { self.map.leaves_of(id) } else { vec![id] };
        let ids: BTreeSet<_> = ids.into_iter().flat_map(leaves).collect();
        let is_outermost = |&id: &ShardId| !self.lineage(id).skip(1).any(|it| ids.contains(&it));
        ids.iter().copied().filter(is_outermost).collect()
    }

    /// A shard and its ancestors; nothing if the cluster cannot have it yet.
    fn lineage(&self, id: ShardId) -> impl Iterator<Item = ShardId> {
        let (tree, decided) =
            (self.map.tree(), self.roster.split.as_ref().map_or(0, |it| it.count));
        let exists =
            self.map.has_reached(id) || tree.position(id).is_some_and(|it| it.count <= decided);
        tree.lineage(id).filter(move |_| exists)
    }

    fn part(&self, id: ShardId) -> Option<Part> {
        let source = self.lineage(id).find_map(|it| self.present.get(&it))?.clone();
        Some(Part { position: self.map.tree().position(id).filter(|_| source.id() != id), source })
    }

    /// The roster's entry for a shard, or else for its nearest ancestor.
    fn hosts(&self, id: ShardId) -> Option<(&ShardId, &Hosts)> {
        self.lineage(id).find_map(|it| self.roster.placement.shards.get_key_value(&it))
    }

    /// Whether the node was getting the shard's writes, as far as it knew.
    fn is_complete(&self, id: ShardId) -> bool {
        let hosts = self.hosts(id).filter(|(id, _)| self.roster.placement.catalog != Some(**id));
        self.part(id).is_some_and(|it| !self.roster.has_replaced(it.source.id()))
            && hosts.is_none_or(|(_, it)| self.node.is_some_and(|node| it.present.contains(&node)))
    }

    fn describe(&self, id: ShardId) -> String {
        match self.hosts(id) {
            Some((_, hosts)) => format!("shard {id} (on node {})", list(&hosts.present, " or ")),
            None => format!("shard {id}"),
        }
    }
}

fn list(items: impl IntoIterator<Item: Display>, separator: &str) -> String {
    Vec::from_iter(items.into_iter().map(|item| item.to_string())).join(separator)
}
