//! `debug zip`: collects what is needed to find the cause of a problem.
//!
//! It calls every node directly, so that nothing depends on a leader or on a link between nodes.
//!
//! Invariants:
//! * What cannot be collected is noted, and does not fail the command.
//! * It reads no key and no value, and none of the user's files or variables gets into the bundle.

mod bundle;

use std::{io::Write, path::PathBuf, time::SystemTime};

use futures::{StreamExt as _, stream};
use serde::Serialize;
use tombolo_client::{Client, ClientConfig, Code, Error, proto as v1};
use tombolo_files::{Access, PreparedFile};
use tombolo_net::region_dns_name;
use tombolo_text::printable;

use self::bundle::Bundle;
use crate::connection::Connection;
use crate::ctl::{placement, status::Status};
use crate::exit::{Exit, Failure};
use crate::io::Io;
use crate::output::{Format, MessageJson, json, show_instant};

const BUNDLE_BYTES_MAX: usize = 64 << 20;
/// How many regions, and how many nodes of each, are called at once.
const CALLS_MAX: usize = 4;

/// Collects information for finding the cause of a problem
#[derive(Clone, Debug, clap::Subcommand)]
pub enum DebugCommand {
    /// Writes the configuration, status, metrics and recent log lines of all nodes to a zip file
    ///
    /// It has at most 64 MiB, and no secrets, keys or values. Nodes that do not respond are listed in
    /// its notes.txt. It needs the grant `operate`, and no quorum.
    #[command(after_long_help = "\
Examples:
  tombolo debug zip
  tombolo debug zip incident.zip --region eu")]
    Zip(DebugZip),
}

#[derive(Clone, Debug, clap::Args)]
pub struct DebugZip {
    /// The new file [default: tombolo-debug-TIME.zip]
    pub file: Option<PathBuf>,
    /// Only these regions; repeat or separate by commas [default: all]
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    pub region: Vec<String>,
    #[command(flatten)]
    pub connection: Connection,
}

/// What one region has returned.
struct RegionReport {
    status: Result<Status, Failure>,
    overview: Result<v1::GetOverviewResponse, Error>,
    nodes: Vec<(v1::Node, Result<v1::GetDebugInfoResponse, Error>)>,
}

#[derive(Serialize)]
struct ZipJson {
    file: String,
    bytes: String,
    nodes: usize,
    missing: Vec<String>,
}

pub(crate) async fn zip(args: &DebugZip, io: &mut Io) -> Result<Exit, Failure> {
    let now = show_instant(SystemTime::now());
    let default = || format!("tombolo-debug-{}.zip", now.replace(':', "-")).into();
    let path: PathBuf = args.file.clone().unwrap_or_else(default);
    let file = printable(&path.to_string_lossy()).into_owned();
    if path.symlink_metadata().is_ok() {
        return Err(Failure::Usage(format!("{file} exists; choose another name")));
    }
    tombolo_files::check_replaceable(&path)
        .map_err(|error| Failure::Usage(format!("cannot create {file}: {error}")))?;

    let (config, _) = args.connection.client_config(io, None)?;
    let mut bundle = Bundle::new(BUNDLE_BYTES_MAX);
    let mut regions = find_regions(&config, &args.region, &mut bundle).await?;
    // If the certificates are checked for the name of one region, those of the others have their own.
    let server_name = args.connection.resolve(io)?.server_name.unwrap_or_default();
    let domain = regions.iter().find_map(|(name, _)| server_name.strip_prefix(&format!("{name}.")));
    regions.retain(|(name, _)| args.region.is_empty() || args.region.contains(name));
    let mut configs = Vec::new();
    for (name, endpoints) in regions {
        let mut connection = args.connection.clone();
        connection.server_name =
            domain.map(|it| region_dns_name(&name, it)).or(connection.server_name);
        let (config, _) = connection.client_config(io, None)?;
        configs.push((name, ClientConfig { endpoints, regions: Vec::new(), ..config }));
    }
    let mut reports = stream::iter(configs)
        .map(|(name, config)| async move { (Box::pin(read_region(&name, config)).await, name) })
        .buffered(CALLS_MAX);
    let (mut nodes, mut denial) = (0, None);
    while let Some((report, region)) = reports.next().await {
        let report = match report {
            Ok(report) => report,
            Err(failure) => {
                bundle.note(format!("region {region}: {failure}"));
                continue;
            }
        };
        add_status(&mut bundle, &region, report.status)?;
        add_overview(&mut bundle, &region, report.overview)?;
        for (node, info) in report.nodes {
            match info {
                Ok(info) => {
                    add_node(&mut bundle, &region, &info)?;
                    nodes += 1;
                }
                Err(error) => {
                    let v1::Node { node_id, client_address, .. } = node;
                    let problem = explain(&error);
                    bundle.note(format!("node {region}-{node_id} at {client_address}: {problem}"));
                    denial = denial.or(matches!(error, Error::Denied { .. }).then_some(error));
                }
            }
        }
    }
    if let Some(denial) = denial.filter(|_| nodes == 0) {
        return Err(denial.into());
    }

    let version = env!("CARGO_PKG_VERSION");
    let (content, missing) = bundle.finish(&format!("Made by tombolo {version} at {now}."))?;
    PreparedFile::new(&path, &content, Access::Owner)
        .and_then(PreparedFile::create)
        .map_err(|error| Failure::Other(format!("cannot write {file}: {error}")))?;
    match args.connection.format(io) {
        format @ (Format::Json | Format::Jsonl) => {
            let bytes = content.len().to_string();
            json(&mut io.out, format, &ZipJson { file, bytes, nodes, missing })?;
        }
        Format::Table | Format::Raw => {
            missing.iter().try_for_each(|note| writeln!(io.err, "missing: {note}"))?;
            writeln!(io.out, "{file}")?;
        }
    }
    Ok(Exit::Ok)
}

/// All regions, with their addresses; fails if a `wanted` one is missing. Those that the user has given come
/// before those that the contacted region has learned.
async fn find_regions(
    config: &ClientConfig,
    wanted: &[String],
    bundle: &mut Bundle,
) -> Result<Vec<(String, Vec<String>)>, Failure> {
    let given = config.regions.iter().map(|it| (it.name.clone(), it.endpoints.clone()));
    let mut regions: Vec<_> = given.collect();
    let client = Client::connect(config.clone()).await.map_err(Failure::of_connecting)?;
    if regions.is_empty() {
        regions.push((client.cluster().await?.region, config.endpoints.clone()));
    }
    match client.admin().list_regions().await {
        Ok(listed) => {
            for region in listed.regions {
                let is_known = regions.iter().any(|(name, _)| *name == region.name);
                if !is_known && region.membership() != v1::Membership::Removed {
                    regions.push((region.name, region.client_addresses));
                }
            }
        }
        Err(error) => bundle.note(format!("the list of regions: {error}")),
    }
    let names: Vec<&str> = regions.iter().map(|(name, _)| name.as_str()).collect();
    if let Some(unknown) = wanted.iter().find(|name| !names.contains(&name.as_str())) {
        let text = format!("there is no region `{unknown}` (available: {})", names.join(", "));
        return Err(Failure::Usage(text));
    }
    Ok(regions)
}

async fn read_region(name: &str, config: ClientConfig) -> Result<RegionReport, Failure> {
    if config.endpoints.is_empty() {
        return Err(Failure::Other(format!("its address is not known; add -e {name}=ADDRESS")));
    }
    let client = Client::connect(config).await?;
    let (admin, cluster) = (&client.admin(), client.cluster().await?);
    if cluster.region != name {
        return Err(Failure::Other(format!("region {} has responded instead", cluster.region)));
    }
    let read_node = |node: v1::Node| async move {
        let info = admin.debug_info_of(&node).await;
        (node, info)
    };
    let nodes = stream::iter(cluster.nodes).map(read_node).buffered(CALLS_MAX).collect::<Vec<_>>();
    let overview = admin.overview(v1::GetOverviewRequest {
        include_traffic: true,
        include_history: true,
        ..Default::default()
    });
    let (status, overview, mut nodes) = tokio::join!(Status::read(&client), overview, nodes);
    // Behind a tunnel or a load balancer, only the given address works.
    let is_unreachable =
        |(_, info): &(_, Result<_, Error>)| info.as_ref().is_err_and(Error::is_retryable);
    if nodes.iter().all(is_unreachable)
        && let Ok(info) = admin.debug_info().await
        && let Some((_, missing)) = nodes.iter_mut().find(|(it, _)| it.node_id == info.node_id)
    {
        *missing = Ok(info);
    }
    Ok(RegionReport { status, overview, nodes })
}

fn add_status(
    bundle: &mut Bundle,
    region: &str,
    status: Result<Status, Failure>,
) -> Result<(), Failure> {
    match status {
        Ok(status) => {
            for (ending, format) in [("txt", Format::Table), ("json", Format::Json)] {
                let mut text = Vec::new();
                status.print(format, true, &mut text)?;
                bundle.add(&format!("{}/status.{ending}", directory(region)), &text)?;
                if let Some(placement) = &status.placement {
                    text.clear();
                    placement::print(placement, format, true, &mut text)?;
                    bundle.add(&format!("{}/placement.{ending}", directory(region)), &text)?;
                }
            }
        }
        Err(failure) => bundle.note(format!("the status of region {region}: {failure}")),
    }
    Ok(())
}

fn add_overview(
    bundle: &mut Bundle,
    region: &str,
    overview: Result<v1::GetOverviewResponse, Error>,
) -> Result<(), Failure> {
    match overview {
        Ok(overview) => {
            let mut text = Vec::new();
            json(&mut text, Format::Json, &MessageJson::new(&overview))?;
            bundle.add(&format!("{}/overview.json", directory(region)), &text)?;
        }
        Err(error) => bundle.note(format!("the overview of region {region}: {}", explain(&error))),
    }
    Ok(())
}

fn add_node(
    bundle: &mut Bundle,
    region: &str,
    info: &v1::GetDebugInfoResponse,
) -> std::io::Result<()> {
    let v1::GetDebugInfoResponse { node_id, version, configuration, log_lines_dropped, .. } = info;
    let mut log = String::new();
    if *log_lines_dropped > 0 {
        log = format!("({log_lines_dropped} earlier lines are only in the node's own log)\n");
    }
    log.extend(info.log_lines.iter().flat_map(|line| [line, "\n"]));
    let configuration = format!("tombolo {version}\n\n{configuration}");
    let files = [("config.txt", &configuration), ("log.txt", &log), ("metrics.txt", &info.metrics)];
    files.into_iter().try_for_each(|(name, text)| {
        bundle.add(&format!("{}/node-{node_id}/{name}", directory(region)), text.as_bytes())
    })
}

/// The directory of a region. Its name comes from a server, and must not lead out of the bundle.
fn directory(region: &str) -> String {
    region.replace(|it: char| !it.is_ascii_alphanumeric() && it != '-', "_")
}

fn explain(error: &Error) -> String {
    match error.code() {
        Code::Unimplemented => "the server's release does not provide it".to_owned(),
        _ => error.to_string(),
    }
}
