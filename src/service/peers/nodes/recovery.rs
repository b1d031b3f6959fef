//! Forced recovery: lets shards whose majority is lost for good continue with one surviving replica.
//!
//! Any survivor coordinates, without Raft. It stores no progress: each round asks all survivors, and takes the first step
//! that is left to do, so that an interrupted recovery can be repeated anywhere. `docs/internals/healing.md` has the steps.
//!
//! Not here: the forced entries and the fence (`tombolo-consensus`).

mod plan;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use futures::future::{join_all, try_join_all};
use tokio::time::{Instant, sleep, timeout_at};
use tombolo_core::{
    Command, HybridTime, Member, MemberState, NodeId, ShardId,
    catalog::Region,
    members::following,
    roster::{Roster, list},
};
use tombolo_edge::{convert::timestamp, reason::Reason, status::catalog_error_status};
use tombolo_proto::{
    internal::v1::{
        self as internal, node_service_client::NodeServiceClient, recover_request::Step,
    },
    v1 as pb,
};
use tombolo_shard::Fence;
use tombolo_tasks::blocking;
use tonic::Status;

use self::plan::{Choice, Plan, Reports, end_of, plan};
use super::{Nodes, start_check::ask_members};

const ROUND_PAUSE: Duration = Duration::from_millis(200);
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a round waits for the leaders of all shards.
const LEADERS_TIMEOUT: Duration = Duration::from_secs(1);
const LOCK_TTL_MAX: Duration = Duration::from_hours(24);

fn refused(text: impl Into<String>) -> Status {
    Reason::NodeRefused.status(text.into(), &[])
}

/// One call of an operator.
struct Recovery<'a> {
    nodes: &'a Nodes,
    lost: BTreeSet<NodeId>,
    request: &'a pb::RecoverShardsRequest,
}

impl Nodes {
    /// `ClusterService.RecoverShards`.
    pub async fn recover_shards(
        &self,
        request: &pb::RecoverShardsRequest,
        deadline: Instant,
    ) -> Result<pb::RecoverShardsResponse, Status> {
        let lost = request.lost_node_ids.iter().copied().map(NodeId).collect();
        let recovery = Recovery { nodes: self, lost, request };
        let fence = recovery.check_lost().await?;
        let (_, plan) = recovery.plan(&recovery.ask_all(None).await?)?;
        let known = self.gateway.topology().fence.current().lost_directories;
        let is_repeated =
            !recovery.lost.is_empty() && fence.lost_directories.iter().all(|it| known.contains(it));
        if plan.choices.is_empty() && plan.homeless.is_empty() && !is_repeated {
            return Err(refused(
                "no shard has lost its majority; remove lost nodes with `tombolo ctl node remove`",
            ));
        }
        let (mut shards, mut next_node_id) = (BTreeMap::new(), 0);
        if request.dry_run {
            shards.extend(plan.choices.iter().map(|(&id, it)| (id, describe(it))));
            let homeless = |id: ShardId| pb::RecoveredShard {
                shard: id.0.into(),
                empty: true,
                ..Default::default()
            };
            shards.extend(plan.homeless.iter().map(|&id| (id, homeless(id))));
        } else {
            recovery.check_empty(&plan)?;
            let mut waits_for = String::new();
            // Leaves time for the reply.
            let until = deadline - deadline.saturating_duration_since(Instant::now()) / 10;
            next_node_id = timeout_at(until, recovery.run(fence, &mut shards, &mut waits_for))
                .await
                .map_err(|_| {
                    Reason::NodeNeeded.status(
                        format!("the recovery is not finished: {waits_for}; repeat it"),
                        &[],
                    )
                })??;
        }
        let peers = self.gateway.topology().peers();
        let other_regions = peers.into_iter().map(|it| it.name).collect();
        let shards = shards.into_values().collect();
        Ok(pb::RecoverShardsResponse { shards, other_regions, next_node_id })
    }

    /// Takes the fence in a probe, or in its response.
    pub(crate) fn learn_fence(&self, fence: Option<internal::Fence>) {
        if let Err(error) = self.gateway.topology().fence.join(&fence.unwrap_or_default()) {
            tombolo_log::warn!(%error, "cannot record the nodes that were declared lost");
        }
    }

    /// `NodeService.Recover`: takes a step on this node, and describes its replicas.
    pub(crate) async fn recover_here(
        &self,
        step: Option<Step>,
    ) -> Result<internal::RecoverResponse, Status> {
        if let Some(step) = step {
            self.take_recovery_step(step).await?;
        }
        let shards = self.gateway.shards().clone();
        let member = shards.catalog_shard().own_member();
        let member = shards.local_replicas().map(|it| it.own_member()).fold(member, Member::max);
        let roster = shards.roster().to_bytes();
        let describe = move || {
            let logs = shards.catalog_shard().group().describe_logs();
            let mut replicas = BTreeMap::from_iter(logs.into_iter().map(|it| (it.shard, it)));
            for replica in shards.local_replicas() {
                let shard = replica.id().0.into();
                let survivor = replicas
                    .entry(shard)
                    .or_insert(internal::Survivor { shard, ..Default::default() });
                replica.group().describe_survivor(survivor);
                survivor.is_restoring = replica.restore().is_running();
            }
            replicas.into_values().collect()
        };
        let (incarnation, is_regressed) =
            (member.incarnation, member.state == MemberState::Regressed);
        Ok(internal::RecoverResponse {
            roster,
            replicas: blocking(describe).await,
            incarnation,
            is_regressed,
            fenced_incarnation: self.gateway.topology().fence.current().incarnation,
        })
    }

    /// Only the leader of the catalog's shard changes the roster and recovers the region; the others do nothing.
    async fn take_recovery_step(&self, step: Step) -> Result<(), Status> {
        let (gateway, deadline) = (&self.gateway, Instant::now() + CALL_TIMEOUT / 2);
        let (topology, is_leader) =
            (gateway.topology(), gateway.shards().catalog_shard().is_leader());
        let failed = |error: std::io::Error| Status::unavailable(error.to_string());
        match step {
            Step::Fence(fence) => topology.fence.join(&fence).map_err(failed),
            Step::Force(force) => {
                let id = gateway.routing.shard_of_number(force.shard.into())?;
                let shard = gateway.shards().replica(id).map_err(|_| {
                    Status::unavailable(format!("the replica of shard {id} is not open yet"))
                })?;
                // No dot of this incarnation may be given out again.
                let member =
                    Member { incarnation: force.incarnation.max(1), state: MemberState::Regressed };
                let command =
                    Command::RecordMembers([(topology.region, member)].into_iter().collect());
                let child = topology.tree().parent(id).and(topology.tree().position(id));
                let forced = shard.group().force(&force, &topology.region_name, child, &command);
                forced.await.map_err(failed)
            }
            Step::Roster(next) if is_leader => {
                let next = Roster::from_bytes(next)
                    .map_err(|it| Status::invalid_argument(it.to_string()))?;
                let change = |present: &Roster| {
                    // A survivor may remember a roster that only lost nodes had in their logs.
                    if present.version + 1 < next.version {
                        return Ok(((), Some(present.renewed())));
                    }
                    Ok(((), next.follows(present).then(|| next.clone())))
                };
                let changed = gateway.placement().change_roster(deadline, change).await;
                changed.map_err(|error| self.nodes_status(error))
            }
            Step::Region(_) if is_leader => {
                let decided = gateway.catalog().finish_forced_recovery(deadline).await;
                decided.map_err(|it| catalog_error_status(topology, it))
            }
            Step::Roster(_) | Step::Region(_) => Ok(()),
        }
    }
}

impl Recovery<'_> {
    /// Checks that the lost nodes exist and are silent, and returns the fence for them.
    async fn check_lost(&self) -> Result<internal::Fence, Status> {
        let (topology, roster) =
            (self.nodes.gateway.topology(), self.nodes.gateway.shards().roster());
        if roster.version == 0 {
            return Err(refused(
                "this node does not know its region's nodes; restore the region from a backup",
            ));
        }
        let keep = Some(NodeId(self.request.keep_node_id)).filter(|it| it.0 > 0);
        let is_survivor = |it: &NodeId| roster.nodes.contains_key(it) && !self.lost.contains(it);
        if let Some(node) = keep.filter(|it| !is_survivor(it)) {
            return Err(
                Reason::NodeNotFound.status(format!("node {node} is not among the survivors"), &[])
            );
        }
        let mut lost_directories = Vec::new();
        for id in &self.lost {
            let node = roster.nodes.get(id).or(roster.removed.get(id));
            let unknown = || {
                Reason::NodeNotFound.status(format!("there is no node {id} in this region"), &[])
            };
            lost_directories
                .extend(node.ok_or_else(unknown)?.known_directory().map(Fence::mark_of));
        }
        let ttl = self.request.lock_ttl.map(Duration::try_from).transpose().ok();
        let ttl = ttl.map(Option::unwrap_or_default).filter(|it| *it <= LOCK_TTL_MAX);
        let ttl = ttl.ok_or_else(|| {
            Reason::RequestInvalid.status("lock_ttl must be between 0 and 24 hours", &[])
        })?;
        let mut running =
            BTreeSet::from_iter(self.nodes.refresh(|it| self.lost.contains(&it)).await.into_keys());
        running.extend(self.lost.get(&topology.node));
        if !running.is_empty() {
            return Err(refused(format!(
                "{} must be off for good, but responded",
                list("node", &running)
            )));
        }
        let now_ms = self.nodes.gateway.shards().clock().wall_us() / 1000;
        let locks_resume_ms = now_ms + ttl.as_secs() * 1000;
        Ok(internal::Fence { lost_directories, locks_resume_ms, ..Default::default() })
    }

    fn check_empty(&self, plan: &Plan) -> Result<(), Status> {
        let empty = plan.choices.iter().filter(|(_, it)| it.replica.is_none()).map(|(id, _)| *id);
        let empty = BTreeSet::from_iter(empty.chain(plan.homeless.iter().copied()));
        let topology = self.nodes.gateway.topology();
        let child = empty.iter().find(|it| topology.tree().parent(**it).is_some());
        if let Some(child) = child.filter(|_| !topology.peers().is_empty()) {
            // Without its data, it does not know where the changes of its ancestors end.
            Err(refused(format!(
                "no surviving node has shard {child}, which a split has created; copy the whole region from another one"
            )))
        } else if empty.contains(&topology.catalog_shard()) {
            Err(refused("no surviving node has the catalog; restore the region from a backup"))
        } else if empty.is_empty() || self.request.allow_empty {
            Ok(())
        } else {
            Err(refused(format!(
                "no surviving node has {}; to start it empty, add --allow-empty",
                list("shard", &empty)
            )))
        }
    }

    /// The newest roster of the survivors, and the plan for it.
    fn plan(&self, reports: &Reports) -> Result<(Roster, Plan), Status> {
        let rosters = reports.values().filter_map(|it| Roster::from_bytes(it.roster.clone()).ok());
        let roster = rosters.max_by_key(|it| it.version).unwrap_or_default();
        if let Some(node) =
            roster.nodes.keys().find(|it| !reports.contains_key(it) && !self.lost.contains(it))
        {
            return Err(refused(format!(
                "the contacted node does not know node {node} yet; contact another one"
            )));
        }
        let keep = Some(NodeId(self.request.keep_node_id)).filter(|it| it.0 > 0);
        let plan = plan((&roster, self.nodes.gateway.topology().tree()), reports, keep)
            .map_err(refused)?;
        Ok((roster, plan))
    }

    /// Adds the forced shards to `forced`, and keeps `waits_for` current. Returns the next node's number.
    async fn run(
        &self,
        fence: internal::Fence,
        forced: &mut BTreeMap<ShardId, pb::RecoveredShard>,
        waits_for: &mut String,
    ) -> Result<u64, Status> {
        let topology = self.nodes.gateway.topology();
        let mut incarnation = 1;
        loop {
            // After the fence, no lost node changes a survivor's log any more.
            let reports = self.ask_all(Some(Step::Fence(fence.clone()))).await?;
            let ((roster, plan), catalog) = (self.plan(&reports)?, topology.catalog_shard());
            self.check_empty(&plan)?;
            // The incarnation that the forced entries end.
            let known = reports.values().map(|node| node.incarnation.max(node.fenced_incarnation));
            incarnation = known.fold(incarnation, u32::max);
            if forced.is_empty() && !plan.choices.is_empty() && self.has_only_fenced_peers() {
                incarnation = self.nodes.gateway.catalog().skip_incarnations(incarnation);
            }
            // A log with only a first host's entry also ends with the node 0, and may stay so after a split.
            let is_applied = |it: &internal::Survivor| {
                it.last.is_none_or(|last| last.node != 0 || last.index == 0)
            };
            let next = roster.without_lost(&self.lost, &plan.only_voters, catalog);
            let (step, result) = if let Some(choice) = plan.choices.get(&catalog) {
                (
                    "forcing the catalog's shard",
                    self.force([(&catalog, choice)], incarnation, forced).await,
                )
            } else if let Some(next) = next {
                (
                    "changing the list of nodes",
                    self.ask_all(Some(Step::Roster(next.to_bytes()))).await.map(drop),
                )
            } else if !plan.choices.is_empty() {
                ("forcing the shards", self.force(&plan.choices, incarnation, forced).await)
            } else if !reports.values().flat_map(|it| &it.replicas).all(is_applied) {
                ("waiting for elections", Ok(()))
            } else if !plan.homeless.is_empty() {
                let shards = list("shard", &plan.homeless);
                return Err(Reason::NodeNeeded.status(format!("only a node that never had {shards} can start it empty; let one join, and repeat this"), &[]));
            } else if let Err(unfinished) = self.finish().await {
                ("recovering the region", Err(unfinished))
            } else {
                return Ok(roster.next_id);
            };
            *waits_for =
                result.map_or_else(|it| format!("{step}: {}", it.message()), |()| step.to_owned());
            sleep(ROUND_PAUSE).await;
        }
    }

    /// Whether the region will recover itself within its present history.
    fn has_only_fenced_peers(&self) -> bool {
        let topology = self.nodes.gateway.topology();
        let is_fenced = |region: &Region| region.member().state == MemberState::Fenced;
        topology.peers().is_empty() && topology.regions().iter().any(is_fenced)
    }

    /// Succeeds when all shards have leaders, and accept writes unless another region must decide that.
    async fn finish(&self) -> Result<(), Status> {
        let gateway = &*self.nodes.gateway;
        let members = ask_members(gateway, Instant::now() + LEADERS_TIMEOUT).await?.all()?;
        let newest = members.values().copied().max().unwrap_or_default();
        let active = Member { state: MemberState::Active, ..newest };
        let topology = gateway.topology();
        let is_alone = topology.peers().is_empty() && !newest.state.is_excluded();
        // The entry also waits for the namespaces with a policy. A node with a full disk does not get it.
        let is_listed = topology.decided().get(topology.region) == active
            || gateway.shards().catalog_shard().group().is_withheld();
        if !is_alone || (is_listed && members.values().all(|member| *member == active)) {
            return Ok(());
        }
        if newest.state == MemberState::Regressed {
            // Any survivor may be the last one of a further loss, before its replicas have caught up.
            let incarnation = following(newest.incarnation);
            let fence = internal::Fence { incarnation, ..Default::default() };
            self.ask_all(Some(Step::Fence(fence))).await?;
        }
        self.ask_all(Some(Step::Region(true))).await?;
        Err(Status::unavailable("some keys cannot be written yet"))
    }

    async fn force<'a>(
        &self,
        choices: impl IntoIterator<Item = (&'a ShardId, &'a Choice)>,
        incarnation: u32,
        forced: &mut BTreeMap<ShardId, pb::RecoveredShard>,
    ) -> Result<(), Status> {
        let mut calls = Vec::new();
        for (&shard, choice) in choices {
            forced.entry(shard).or_insert_with(|| describe(choice));
            let force = internal::Force { incarnation, ..choice.force.clone() };
            calls.push(self.ask(choice.node, Some(Step::Force(force))));
        }
        join_all(calls).await.into_iter().try_for_each(|it| it.map(drop))
    }

    async fn ask_all(&self, step: Option<Step>) -> Result<Reports, Status> {
        let nodes = self.nodes.gateway.topology().nodes();
        let survivors =
            Vec::from_iter(nodes.iter().map(|it| it.id).filter(|it| !self.lost.contains(it)));
        let reports =
            try_join_all(survivors.iter().map(|&node| self.ask(node, step.clone()))).await?;
        Ok(survivors.into_iter().zip(reports).collect())
    }

    async fn ask(
        &self,
        id: NodeId,
        step: Option<Step>,
    ) -> Result<internal::RecoverResponse, Status> {
        let gateway = &self.nodes.gateway;
        let Some(node) = gateway.topology().node(id).filter(|_| id != gateway.topology().node)
        else {
            return self.nodes.recover_here(step).await;
        };
        let request =
            internal::RecoverRequest { identity: Some(gateway.routing.identity_to(id)), step };
        let mut client = NodeServiceClient::new(gateway.routing.channels().get(&node.raft)?);
        let problem = match tokio::time::timeout(CALL_TIMEOUT, client.recover(request)).await {
            Ok(Ok(response)) => return Ok(response.into_inner()),
            Ok(Err(status)) => status.message().to_owned(),
            Err(_) => "timeout".to_owned(),
        };
        let text =
            format!("node {id} does not take part ({problem}); start it, or name it as lost");
        Err(Reason::NodeNeeded.status(text, &[]))
    }
}

fn describe(Choice { node, replica, force }: &Choice) -> pb::RecoveredShard {
    let time = replica.as_ref().map(|it| it.last_write_ms).filter(|it| *it > 0);
    pb::RecoveredShard {
        shard: force.shard,
        node_id: node.0,
        empty: replica.is_none(),
        last_write_time: time.and_then(|it| HybridTime::new(it, 0)).map(timestamp),
        unconfirmed_entries: replica
            .as_ref()
            .map_or(0, |it| end_of(it).2.saturating_sub(force.committed)),
    }
}
