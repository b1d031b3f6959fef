//! `backup restore`: finds the state that the user means, and hands it to the restore of a region or of a namespace.

use std::{
    io::Write,
    path::PathBuf,
    time::{Duration, SystemTime},
};

use tombolo_archive::restore::RegionRestore;
use tombolo_backup::{Amended, Amendments, Identities, Removals, begun_at};
use tombolo_client::{Client, Code};
use tombolo_health::show::counted;
use tombolo_text::printable;

use super::{
    TIMEOUT,
    at::{RestoreTime, note_grants, note_replay},
    connect, open, open_target, parse_period,
    restore::restore_region,
    restore_as::{RestoreAs, restore_namespace},
    source::{Sources, Wanted, was_made_by},
};
use crate::connection::{Connection, DEFAULT_NAMESPACE};
use crate::consent::{Consent, Consequence, Harm};
use crate::exit::{Exit, Failure};
use crate::io::Io;

/// Restores a backup in a new region, or one namespace under another name
///
/// Without NAME and --at, it restores the latest state in the place, including the changes that `backup follow` has
/// archived. What later backups record as erased or revoked stays so.
#[derive(Clone, Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  tombolo backup restore /mnt/backups -e 10.0.0.1:7101
  tombolo backup restore /mnt/backups --namespace carts --as carts-old
  tombolo backup restore /mnt/backups --at 2026-12-24T14:05:00Z --namespace carts --as carts-old")]
pub struct RestoreCommand {
    /// A directory, or a URL such as s3://bucket/folder
    #[arg(value_name = "PLACE")]
    place: String,
    /// The backup [default: the latest state, preferably of the region's own cluster]
    #[arg(value_name = "NAME")]
    name: Option<String>,
    /// Restore only the namespace of -n, as ordinary writes to this one; if it does not exist, it is created with the rule and policy in the backup
    #[arg(long = "as", value_name = "NEW_NAME", requires = "namespace")]
    target: Option<String>,
    /// Restore the data as of this time, which needs an offset such as Z, or of this duration ago, or `latest`; NAME then only chooses the cluster
    #[arg(long, value_name = "TIME", value_parser = RestoreTime::parse)]
    at: Option<RestoreTime>,
    /// Bring back the values that have expired since the restored time, with this time to live
    #[arg(long, value_name = "DURATION", value_parser = parse_period)]
    revive_for: Option<Duration>,
    /// With --at, accept that writes of these regions may be missing
    #[arg(long, value_name = "REGIONS", value_delimiter = ',', requires = "at")]
    without: Vec<String>,
    /// Also restore namespaces whose policy names other regions: in a new cluster, this region becomes their only holder and home; with --as, the new namespace may have other holders
    #[arg(long)]
    rehome: bool,
    /// Do not ask, for example before values are replaced; the same as --accept overwrite,loss
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    consent: Consent,
    /// The private key of an encrypted backup, in a file of age-keygen
    #[arg(long, value_name = "FILE")]
    identity: Option<PathBuf>,
    #[command(flatten)]
    pub(super) connection: Connection,
}

/// How the restored data differs from the backup, and what the user must accept for that.
pub(super) struct Deviations {
    pub(super) amendments: Amendments,
    pub(super) harms: Vec<Consequence>,
    pub(super) revives: bool,
}

impl RestoreCommand {
    pub(super) async fn run(&self, io: &mut Io) -> Result<Exit, Failure> {
        let Self { ref connection, rehome, yes, .. } = *self;
        let consent =
            &self.consent.clone().accepting(Harm::Overwrite, yes).accepting(Harm::Loss, yes);
        let new_namespace = self.target.as_deref();
        if new_namespace.is_none() && connection.namespace.is_some() {
            let text = "to restore only one namespace, name the new one with --as";
            return Err(Failure::Usage(text.to_owned()));
        }
        let namespace = connection.namespace.as_deref().unwrap_or(DEFAULT_NAMESPACE);
        let target = open_target(&self.place, io)?;
        let identities = self.identity.as_deref().map(Identities::read).transpose()?;
        let (client, cluster) = match connect(connection, Some(TIMEOUT), io).await {
            Ok(region) => region,
            Err(unreachable) => {
                // The operator can mend the place and the key while the region starts.
                let name = match &self.name {
                    Some(name) => name.to_owned(),
                    None => tombolo_backup::choose(&target, None).await?.name,
                };
                open(&target, &name, identities).await?;
                return Err(unreachable);
            }
        };
        let fills_member = new_namespace.is_none() && has_peers(&client).await?;
        if fills_member && self.revive_for.is_some() {
            let text = "this region has others, which would not revive the values: use --revive-for with --as";
            return Err(Failure::Usage(text.to_owned()));
        }
        let mut other_namespaces = Vec::new();
        if new_namespace.is_some() {
            let listed = client.admin().list_namespaces().await?.into_iter();
            other_namespaces
                .extend(listed.filter(|other| other.name != namespace).map(|other| other.id));
        }
        let wanted = Wanted {
            name: self.name.as_deref(),
            at: self.at,
            without: &self.without,
            namespace: new_namespace.map(|_| namespace),
            other_namespaces: &other_namespaces,
            cluster: &cluster,
            fills_member,
        };
        let mut sources = Box::pin(Sources::read(&target, identities.as_ref())).await?;
        let source = Box::pin(sources.find(&wanted, consent, io)).await?;
        let (backup, summary) = source.open(&target, identities.as_ref()).await?;
        if let Some(rebuilt) = &source.rebuilt {
            note_replay(rebuilt, source.proven_ms, connection, io)?;
        }
        let name = printable(backup.name());
        writeln!(io.err, "restoring {name} of {}", printable(&summary.source()))?;

        let is_own = cluster.cluster_id == summary.cluster_id;
        let may_list_erasures = new_namespace.is_some() && may_list_erasures(&client).await?;
        // The other regions repeat all erasures, and supply the users, roles and tokens.
        let cluster_knows = fills_member || (may_list_erasures && was_made_by(&summary, &cluster));
        let (removals, mut harms) = match cluster_knows {
            true => (Removals::default(), Vec::new()),
            false => Box::pin(sources.removals_after(&source, new_namespace.is_some())).await,
        };
        if new_namespace.is_some() && !may_list_erasures {
            harms.push(Harm::Exposure.of(
                "without the grant `operate`, the restore cannot ask the cluster which keys it has erased, and may \
                 bring their values back",
            ));
        }
        let mut amendments = Amendments::new(removals);
        if new_namespace.is_none() {
            Box::pin(amendments.read_heard(&backup, &summary)).await?;
        }
        if matches!(self.at, Some(RestoreTime::At(_))) || self.revive_for.is_some() {
            let restored_time = match source.rebuilt {
                Some(_) => tombolo_archive::instant(source.proven_ms),
                None => begun_at(backup.name()).unwrap_or(summary.completed()),
            };
            amendments.revive(restored_time, self.revive_for.map(|ttl| SystemTime::now() + ttl));
        }
        let mut deviations = Deviations { amendments, harms, revives: self.revive_for.is_some() };

        let Some(new) = new_namespace else {
            let amendments = &mut deviations.amendments;
            let restore =
                RegionRestore::check(&client, &target, &backup, &summary, amendments, rehome);
            let restore = Box::pin(restore).await?;
            return Box::pin(restore_region(&restore, deviations, consent, io)).await;
        };
        let options = RestoreAs {
            place: &target,
            name: namespace,
            new,
            region: &cluster.region,
            is_own,
            may_list_erasures,
            rehome,
            consent,
        };
        Box::pin(restore_namespace(&client, &backup, &summary, deviations, &options, io)).await?;
        if let Some(rebuilt) = &source.rebuilt {
            note_grants(rebuilt, new, connection, io)?;
        }
        Ok(Exit::Ok)
    }
}

impl Deviations {
    /// After all messages have passed the amendments: the harms of restoring one namespace, or all.
    pub(super) fn take_harms(&mut self, namespace: Option<u32>) -> Vec<Consequence> {
        let expired = total(&std::mem::take(&mut self.amendments.amended).expired, namespace);
        let mut harms = std::mem::take(&mut self.harms);
        if expired > 0 && !self.revives {
            harms.push(Harm::Loss.of(format!(
                "the restore leaves out {} that existed at that time, but whose time to live has expired since; \
                 with --revive-for DURATION, such values return",
                counted(expired, "value")
            )));
        }
        harms
    }

    /// Says what the amendments have changed in one namespace, or in all.
    pub(super) fn report(&self, namespace: Option<u32>, io: &mut Io) -> Result<(), Failure> {
        let Amended { erased, expired, restricted } = &self.amendments.amended;
        let erased = total(erased, namespace);
        if erased > 0 {
            writeln!(io.err, "left out {} that this cluster has erased", counted(erased, "value"))?;
        }
        let expired = total(expired, namespace);
        if expired > 0 && self.revives {
            writeln!(io.err, "revived {} that had expired", counted(expired, "value"))?;
        }
        for entry in restricted.iter().filter(|_| namespace.is_none()) {
            writeln!(io.err, "{}: what was revoked later stays revoked", printable(entry))?;
        }
        Ok(())
    }
}

fn total(counts: &std::collections::BTreeMap<u32, u64>, namespace: Option<u32>) -> u64 {
    let counted = counts.iter().filter(|(id, _)| namespace.is_none_or(|only| only == **id));
    counted.map(|(_, count)| count).sum()
}

async fn has_peers(client: &Client) -> Result<bool, Failure> {
    Ok(client.admin().list_regions().await?.regions.iter().any(|region| !region.local))
}

async fn may_list_erasures(client: &Client) -> Result<bool, Failure> {
    match client.admin().erasures(DEFAULT_NAMESPACE).await {
        Ok(_) => Ok(true),
        Err(error) if error.code() == Code::PermissionDenied => Ok(false),
        Err(error) => Err(error.into()),
    }
}
