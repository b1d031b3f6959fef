//! Sends the changes of a policy, and waits until the regions have carried them out.

use std::{io::Write as _, time::Duration};

use tombolo_client::{Admin, Client, Error, proto as v1};
use tombolo_text::{Warning, printable};

use super::show;
use crate::connection::Connection;
use crate::consent::Harm;
use crate::ctl::waiting::Waiting;
use crate::exit::Failure;
use crate::io::Io;

const RETRY_INTERVAL_MIN: Duration = Duration::from_millis(200);
/// Every attempt at a change is in the audit log, so the attempts become rarer.
const RETRY_INTERVAL_MAX: Duration = Duration::from_secs(30);

/// The options of every change.
#[derive(Clone, Debug, clap::Args)]
pub struct Change {
    /// Show what would happen, and change nothing
    #[arg(long, conflicts_with = "wait")]
    pub dry_run: bool,
    /// Require that this is still the namespace's etag
    #[arg(long)]
    pub etag: Option<String>,
    /// A reason, for the history
    #[arg(long, value_name = "TEXT")]
    pub comment: Option<String>,
    /// Wait until the regions have carried out the change, for an hour or --timeout
    #[arg(long)]
    pub wait: bool,
    #[command(flatten)]
    pub connection: Connection,
}

/// The consequences that the operator accepts.
#[derive(Clone, Debug, Default, clap::Args)]
#[group(skip)]
pub struct Consent {
    /// Let regions that are no longer holders erase the namespace
    #[arg(long)]
    pub erase: bool,
    /// Let keys leave their present home
    #[arg(long)]
    pub move_home: bool,
    /// Let indexes be dropped, or built again with another definition
    #[arg(long)]
    pub drop_indexes: bool,
    #[command(flatten)]
    pub harm: crate::consent::Consent,
}

impl Consent {
    /// Fails unless the operator accepts what `wanted` means for the stored values. A dry run only says it.
    pub(super) async fn check(
        &self,
        client: &Client,
        wanted: &v1::Namespace,
        change: &Change,
        io: &mut Io,
    ) -> Result<(), Failure> {
        let outliving = Box::pin(super::outliving::of_max_ttl(client, wanted)).await?;
        let harm = self.harm.clone().accepting(Harm::Exposure, change.dry_run);
        harm.check(outliving.as_slice(), "changed", io)
    }
}

/// The first status that satisfies a condition, or the last one before the time is up.
pub(super) async fn status_when(
    admin: &Admin,
    name: &str,
    waiting: &Waiting,
    condition: impl Fn(&v1::GetNamespaceStatusResponse) -> bool,
) -> Result<v1::GetNamespaceStatusResponse, Failure> {
    loop {
        let status = admin.namespace_status(name).await?;
        if condition(&status) || !waiting.next_poll().await {
            return Ok(status);
        }
    }
}

/// The failure of a wait, with everything that delays the regions.
pub(super) fn unfinished(name: &str, status: &v1::GetNamespaceStatusResponse) -> Failure {
    let waiting = status.regions.iter().filter(|it| !it.waits_for.is_empty());
    let waits = waiting.map(|it| format!("in {}, for {}", it.region, it.waits_for.join(" and ")));
    let change = if status.delete_time.is_some() { "erasure" } else { "policy" };
    Failure::Unreachable(format!(
        "the regions have not finished the {change} of `{name}`, and continue with it; waiting {}",
        waits.collect::<Vec<_>>().join("; ")
    ))
}

fn is_automatic(namespace: &v1::Namespace) -> bool {
    let writes = namespace.policy.as_ref().and_then(|it| it.writes.as_ref());
    writes.is_some_and(|it| it.failover() == v1::FailoverMode::Auto)
}

/// Runs one command that changes a policy.
pub(super) struct Changer<'a> {
    admin: &'a Admin,
    options: &'a Change,
    waiting: Waiting,
}

impl<'a> Changer<'a> {
    pub(super) fn new(admin: &'a Admin, options: &'a Change) -> Self {
        Self { admin, options, waiting: Waiting::new(&options.connection).quick() }
    }

    fn comment(&self) -> String {
        self.options.comment.clone().unwrap_or_default()
    }

    fn etag(&self) -> String {
        self.options.etag.clone().unwrap_or_default()
    }

    /// A command with `--wait` can be repeated, although it has outdated its own etag. `check` is its dry run
    /// without one, and only counts if nothing is left to change.
    async fn or_repeated<R>(
        &self,
        reply: Result<R, Error>,
        check: impl Future<Output = Result<R, Error>>,
        changes: fn(&R) -> bool,
    ) -> Result<R, Error> {
        match reply {
            Err(error) if self.options.wait && error.reason() == Some("ETAG_MISMATCH") => {
                check.await.ok().filter(|it| !changes(it)).ok_or(error)
            }
            reply => reply,
        }
    }

    pub(super) async fn apply(
        &self,
        wanted: v1::Namespace,
        consent: Consent,
        io: &mut Io,
    ) -> Result<(), Failure> {
        match self.admin.get_namespace(&wanted.name).await {
            Err(Error::NotFound { .. }) if self.options.etag.is_none() => {}
            Err(error) => return Err(error.into()),
            Ok(_) => return self.update(wanted, Vec::new(), consent, io).await,
        }
        let request = v1::CreateNamespaceRequest {
            namespace: Some(wanted.clone()),
            validate_only: self.options.dry_run,
            comment: self.comment(),
            ..Default::default()
        };
        let reply = match self.admin.create_with(request).await {
            // This region had not heard of it.
            Err(error) if error.reason() == Some("NAMESPACE_EXISTS") => {
                return self.update(wanted, Vec::new(), consent, io).await;
            }
            reply => reply?,
        };
        let steps = vec!["create the namespace".to_owned()];
        let plan = v1::PolicyPlan { steps, ..reply.plan.unwrap_or_default() };
        self.finish(reply.namespace, plan, io).await
    }

    /// Replaces the fields in `paths`, or all. With `--wait`, writes one version after the other.
    pub(super) async fn update(
        &self,
        mut wanted: v1::Namespace,
        paths: Vec<String>,
        consent: Consent,
        io: &mut Io,
    ) -> Result<(), Failure> {
        wanted.etag = self.options.etag.clone().unwrap_or(wanted.etag);
        let (mut first_plan, mut pause) = (None, RETRY_INTERVAL_MIN);
        loop {
            let request = v1::UpdateNamespaceRequest {
                namespace: Some(wanted.clone()),
                update_mask: Some(prost_types::FieldMask { paths: paths.clone() }),
                validate_only: self.options.dry_run,
                comment: self.comment(),
                erase: consent.erase,
                move_home: consent.move_home,
                drop_indexes: consent.drop_indexes,
                // `Consent::check` has read the deadlines.
                keep_deadlines: true,
                stepwise: self.options.wait,
                ..Default::default()
            };
            let namespace = Some(v1::Namespace { etag: String::new(), ..wanted.clone() });
            let check =
                v1::UpdateNamespaceRequest { namespace, validate_only: true, ..request.clone() };
            let reply = self.admin.update_namespace(request).await;
            let reply = match self
                .or_repeated(reply, Box::pin(self.admin.update_namespace(check)), |it| it.changed)
                .await
            {
                Err(error) if self.options.wait && error.reason() == Some("POLICY_BUSY") => {
                    if self.waiting.time_left().is_zero() {
                        return Err(Failure::Unreachable(error.to_string()));
                    }
                    if pause == RETRY_INTERVAL_MIN {
                        writeln!(io.err, "waiting: {}", printable(&error.to_string()))?;
                    }
                    // A change that another operator makes during the wait is not overwritten.
                    if wanted.etag.is_empty() {
                        wanted.etag = self.admin.get_namespace(&wanted.name).await?.etag;
                    }
                    tokio::time::sleep(pause.min(self.waiting.time_left())).await;
                    pause = RETRY_INTERVAL_MAX.min(pause * 2);
                    continue;
                }
                reply => reply?,
            };
            let plan = first_plan.get_or_insert(reply.plan.unwrap_or_default());
            if self.options.dry_run || reply.remaining_steps == 0 {
                return self.finish(reply.namespace, plan.clone(), io).await;
            }
            let written = reply.namespace.unwrap_or_default();
            let (version, left) = (written.policy_version, reply.remaining_steps);
            writeln!(io.err, "wrote version {version}; {left} more after it is finished")?;
            if is_automatic(&wanted) && !is_automatic(&written) {
                writeln!(
                    io.err,
                    "failover is manual until the last one; if this command ends early, repeat it"
                )?;
            }
            let without = if self.options.etag.is_some() { " without --etag" } else { "" };
            self.wait(&wanted.name, |it| it.finished).await.map_err(|failure| match failure {
                Failure::Unreachable(text) => Failure::Unreachable(format!(
                    "{text}; repeat the command{without} for the other steps"
                )),
                failure => failure,
            })?;
            // The change of another operator ends this one.
            wanted.etag = written.etag;
        }
    }

    pub(super) async fn move_home(
        &self,
        name: &str,
        from: Option<&str>,
        to: &str,
        io: &mut Io,
    ) -> Result<(), Failure> {
        let mut wanted = self.admin.get_namespace(name).await?;
        let homes = &mut wanted.policy.get_or_insert_default().writes.get_or_insert_default().homes;
        let is_home = |region: &str| homes.iter().any(|home| home.region == region);
        let is_repeated = match from.filter(|it| self.options.wait && !is_home(it) && is_home(to)) {
            Some(former) => self.admin.get_region(former).await.is_ok(),
            None => false,
        };
        match from {
            Some(from) if !is_home(from) && !is_repeated => {
                return Err(Failure::Usage(format!("`{from}` is no home of `{name}`")));
            }
            None if homes.iter().any(|home| home.region != homes[0].region) => {
                let text = format!("`{name}` has several homes; name one with --from");
                return Err(Failure::Usage(text));
            }
            None if homes.is_empty() => homes.push(v1::Home::default()),
            Some(_) | None => {}
        }
        for home in homes.iter_mut().filter(|home| from.is_none_or(|it| it == home.region)) {
            to.clone_into(&mut home.region);
        }
        let paths = vec!["policy.writes.homes".to_owned()];
        Box::pin(self.update(wanted, paths, Consent { move_home: true, ..Consent::default() }, io))
            .await
    }

    pub(super) async fn fail_over(
        &self,
        name: &str,
        from: Option<&str>,
        io: &mut Io,
    ) -> Result<(), Failure> {
        let region = self.admin.cluster().await?.region;
        let request = v1::FailOverRequest {
            name: name.to_owned(),
            from_region: from.unwrap_or_default().to_owned(),
            comment: self.comment(),
            etag: self.etag(),
            validate_only: self.options.dry_run,
            ..Default::default()
        };
        let check =
            v1::FailOverRequest { etag: String::new(), validate_only: true, ..request.clone() };
        let reply = self.admin.fail_over(request).await;
        let reply =
            self.or_repeated(reply, Box::pin(self.admin.fail_over(check)), |it| it.changed).await?;
        let warning = "writes that the former home has not replicated become late writes";
        let how = match reply.awaits_holders {
            true => "once it has the writes of the other holders, and the former home has stopped",
            false => "by force",
        };
        let plan = one_step(reply.changed, format!("make {region} the home {how}"), warning);
        self.print(reply.namespace.unwrap_or_default(), plan, io)?;
        // The former home cannot be reached, so only the new one is awaited.
        self.wait(name, |status| status.regions.iter().any(|it| it.region == region && it.open))
            .await
    }

    pub(super) async fn reclaim(
        &self,
        name: &str,
        from: &str,
        to: Option<&str>,
        io: &mut Io,
    ) -> Result<(), Failure> {
        let request = v1::ReclaimRightsRequest {
            name: name.to_owned(),
            region: from.to_owned(),
            heir_region: to.unwrap_or_default().to_owned(),
            comment: self.comment(),
            etag: self.etag(),
            validate_only: self.options.dry_run,
            ..Default::default()
        };
        let check = v1::ReclaimRightsRequest {
            etag: String::new(),
            validate_only: true,
            ..request.clone()
        };
        let reply = self.admin.reclaim_rights(request).await;
        let reply = self
            .or_repeated(reply, Box::pin(self.admin.reclaim_rights(check)), |it| it.changed)
            .await?;
        let step = format!("give the rights of {from} to {}", to.unwrap_or("a holder"));
        let warning =
            format!("what {from} subtracted without replicating it can be subtracted again");
        self.finish(reply.namespace, one_step(reply.changed, step, &warning), io).await
    }

    async fn finish(
        &self,
        namespace: Option<v1::Namespace>,
        plan: v1::PolicyPlan,
        io: &mut Io,
    ) -> Result<(), Failure> {
        let namespace = namespace.unwrap_or_default();
        let name = namespace.name.clone();
        self.print(namespace, plan, io)?;
        self.wait(&name, |status| status.finished).await
    }

    fn print(
        &self,
        namespace: v1::Namespace,
        plan: v1::PolicyPlan,
        io: &mut Io,
    ) -> Result<(), Failure> {
        print_warnings(&plan, io)?;
        let format = self.options.connection.format(io);
        show::outcome(&namespace, &plan, self.options.dry_run, format, &mut io.out)?;
        Ok(io.out.flush()?)
    }

    /// Does nothing without `--wait`.
    async fn wait(
        &self,
        name: &str,
        condition: impl Fn(&v1::GetNamespaceStatusResponse) -> bool,
    ) -> Result<(), Failure> {
        if !self.options.wait {
            return Ok(());
        }
        let status = status_when(self.admin, name, &self.waiting, &condition).await?;
        if condition(&status) { Ok(()) } else { Err(unfinished(name, &status)) }
    }
}

fn one_step(is_change: bool, step: String, warning: &str) -> v1::PolicyPlan {
    if !is_change {
        return v1::PolicyPlan::default();
    }
    v1::PolicyPlan { steps: vec![step], warnings: vec![warning.to_owned()], ..Default::default() }
}

pub(crate) fn print_warnings(plan: &v1::PolicyPlan, io: &mut Io) -> Result<(), Failure> {
    for warning in &plan.warnings {
        writeln!(io.err, "{}", Warning::Finding.of(warning))?;
    }
    Ok(())
}
