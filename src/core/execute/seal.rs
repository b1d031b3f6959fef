//! Seals a shard, so that its children can begin ([`crate::split`]).

use super::ShardState;
use crate::{
    policy::Recorded,
    split::{Seal, SealRefusal, Sealed},
};

/// Safe to repeat: the first seal stays.
pub(super) fn execute<S: ShardState>(state: &mut S, seal: &Seal) -> Result<(), SealRefusal> {
    if state.sealed().is_some() {
        return Ok(());
    }
    check(state, seal)?;
    let policy = |id| Some((id, Recorded::clone(&*state.policy(id)?)));
    let policies = state.namespaces_with_policy().into_iter().filter_map(policy).collect();
    state.set_sealed(Sealed { seal: seal.clone(), members: state.members(), policies });
    Ok(())
}

fn check<S: ShardState>(state: &S, Seal { tree, shard, rules }: &Seal) -> Result<(), SealRefusal> {
    let position = tree.parent(*shard).and(tree.position(*shard));
    if !state.features().has_splits
        || tree.children(*shard).is_none()
        || state.position() != position
    {
        return Err(SealRefusal::Invalid);
    }
    for namespace in state.namespaces().into_iter().filter(|it| !it.is_system()) {
        if !rules.contains_key(&namespace) {
            return Err(SealRefusal::UnknownRule(namespace));
        }
        // The frontier covers these staged records, and children inherit none.
        if state.staging(namespace).is_some_and(|it| it.folding.is_some()) {
            return Err(SealRefusal::Staging(namespace));
        }
    }
    Ok(())
}
