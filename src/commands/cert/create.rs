//! `cert create`.

use super::{open, print_files, print_warnings};
use crate::exit::Failure;
use crate::io::Io;
use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use tombolo_authority::{Directory, Host, Subject};
use tombolo_net::{Principal, default_domain, region_dns_name};

/// Where packages install the configuration.
const CONFIG_DIRECTORY: &str = "/etc/tombolo";
/// Prevents that a typing error creates certificates for hours.
const NODES_MAX: u64 = 1000;

/// Creates certificates for nodes and users
///
/// In a new directory, also creates the CAs that issue them. In an existing one, adds certificates
/// and changes none.
#[derive(Clone, Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  tombolo cert create --cluster shop --region us:3 --region eu:3 --user admin
  tombolo cert create --region us:4-5 --user reports
  tombolo cert create --region ap:1 --host node-1.ap=10.2.0.1,db1.example.com")]
pub struct CreateCert {
    /// The nodes' `cluster_id`; only for a new directory
    #[arg(long, value_name = "ID")]
    pub cluster: Option<String>,
    /// Nodes of a region: us:3 means nodes 1 to 3, and us:4-6 nodes 4 to 6; repeatable
    #[arg(long = "region", value_name = "REGION:NODES")]
    pub regions: Vec<Nodes>,
    /// A user; repeatable
    #[arg(long = "user", value_name = "NAME")]
    pub users: Vec<String>,
    /// Other names and addresses of a node, for clients in other languages and other tools
    #[arg(long = "host", value_name = "NODE=HOST,...")]
    pub hosts: Vec<NodeHosts>,
    /// The nodes' `tls.domain`; only for a new directory [default: CLUSTER.tombolo.internal]
    #[arg(long, value_name = "DOMAIN")]
    pub domain: Option<String>,
    /// The directory
    #[arg(long, value_name = "DIRECTORY", default_value = "certs")]
    pub out: PathBuf,
}

/// Some nodes of a region, as in `us:3`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Nodes {
    pub region: String,
    pub first: u64,
    pub last: u64,
}

impl FromStr for Nodes {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let parse = || {
            let (region, nodes) = text.split_once(':')?;
            let (first, last) = nodes.split_once('-').unwrap_or(("1", nodes));
            let (first, last) = (first.parse().ok()?, last.parse().ok()?);
            (1 <= first && first <= last).then(|| Self { region: region.to_owned(), first, last })
        };
        let nodes = parse().ok_or("expected a region and its nodes, as in us:3 or us:4-6")?;
        if nodes.last - nodes.first >= NODES_MAX {
            return Err(format!("more than {NODES_MAX} nodes"));
        }
        Ok(nodes)
    }
}

/// Hosts of a node, as in `node-1.us=10.0.0.5,db1.example.com`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeHosts {
    pub node: String,
    pub hosts: Vec<Host>,
}

impl FromStr for NodeHosts {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (node, hosts) = text
            .split_once('=')
            .ok_or("expected a node and its hosts, as in node-1.us=10.0.0.5,db1.example.com")?;
        let hosts = hosts.split(',').map(|host| host.trim().parse::<Host>());
        let hosts = hosts.collect::<Result<_, _>>().map_err(|error| error.to_string())?;
        Ok(Self { node: node.to_owned(), hosts })
    }
}

pub(super) fn create(args: &CreateCert, io: &mut Io) -> Result<(), Failure> {
    if args.regions.is_empty() && args.users.is_empty() {
        return Err(Failure::Usage("pass nodes with --region us:3, or users with --user".into()));
    }
    let domain = domain(args)?;
    let subjects = subjects(args, &domain)?;
    // Before the first file is written.
    subjects.iter().try_for_each(|subject| subject.check(&domain))?;
    let is_new = !Directory::exists(&args.out);
    let directory = match is_new {
        true => Directory::create(&args.out, &domain)?,
        false => open(&args.out)?,
    };
    let existing = directory.certificates()?;
    let (existing, missing): (Vec<_>, Vec<_>) =
        subjects.into_iter().partition(|subject| existing.contains_key(&subject.owner));
    if let Some(subject) = existing.iter().find(|subject| !subject.hosts.is_empty()) {
        let name = directory.name(&subject.owner);
        return Err(Failure::Usage(format!(
            "{name} has a certificate already; to change its hosts, delete {name}.crt and \
             {name}.key first"
        )));
    }
    directory.issue(&missing)?;
    let owners: Vec<Principal> = missing.into_iter().map(|subject| subject.owner).collect();
    if owners.is_empty() {
        writeln!(
            io.out,
            "All of these certificates exist already; `tombolo cert renew` replaces them."
        )?;
        return Ok(());
    }
    print_files(&directory, &args.out, is_new, &owners, &mut io.out)?;
    print_settings(&directory, args, &owners, &mut io.out)?;
    let authority = args.out.join("authority");
    writeln!(
        io.out,
        "\n{} has the private keys of the CAs, which can issue certificates for every node and\n\
         user. Store it in a safe place, not on a node.",
        authority.display()
    )?;
    print_warnings(&directory, io)
}

/// The domain of the existing directory, or the one for a new directory.
fn domain(args: &CreateCert) -> Result<String, Failure> {
    let requested = args.domain.clone().or_else(|| args.cluster.as_deref().map(default_domain));
    let path = args.out.display();
    if !Directory::exists(&args.out) {
        return requested.ok_or_else(|| {
            Failure::Usage(format!(
                "{path} has no certificates yet: pass the nodes' cluster_id with --cluster"
            ))
        });
    }
    let existing = open(&args.out)?.domain().to_owned();
    match requested {
        Some(requested) if requested != existing => Err(Failure::Usage(format!(
            "the certificates in {path} are for {existing}, not for {requested}: pass another \
             directory with --out"
        ))),
        Some(_) | None => Ok(existing),
    }
}

/// The requested nodes and users, without duplicates.
fn subjects(args: &CreateCert, domain: &str) -> Result<Vec<Subject>, Failure> {
    let nodes = args.regions.iter().flat_map(|nodes| {
        (nodes.first..=nodes.last).map(|id| Principal::Node { region: nodes.region.clone(), id })
    });
    let users = args.users.iter().map(|name| Principal::User(name.clone()));
    let mut hosts: BTreeMap<Principal, Vec<Host>> =
        nodes.chain(users).map(|owner| (owner, Vec::new())).collect();
    for NodeHosts { node, hosts: added } in &args.hosts {
        let owner = Principal::parse(&format!("{node}.{domain}"), domain);
        let owner = owner.filter(|owner| matches!(owner, Principal::Node { .. }));
        let hosts = owner.and_then(|owner| hosts.get_mut(&owner)).ok_or_else(|| {
            Failure::Usage(format!(
                "--host {node}: no such node in --region; nodes have names such as node-1.us"
            ))
        })?;
        hosts.extend(added.iter().cloned());
    }
    Ok(hosts.into_iter().map(|(owner, hosts)| Subject { owner, hosts }).collect())
}

/// Prints the settings that use the new files: those of any node, and of the first user.
fn print_settings(
    directory: &Directory,
    args: &CreateCert,
    owners: &[Principal],
    out: &mut dyn Write,
) -> Result<(), Failure> {
    if owners.iter().any(|owner| matches!(owner, Principal::Node { .. })) {
        writeln!(out, "\nConfiguration of a node, if you install its files under these names:\n")?;
        writeln!(out, "[tls]")?;
        print_paths(Path::new(CONFIG_DIRECTORY), "node", out)?;
        if !is_default_domain(directory.domain()) {
            writeln!(out, "domain = \"{}\"", directory.domain())?;
        }
    }
    let first_user = owners.iter().find(|owner| matches!(owner, Principal::User(_)));
    if let Some(user) = first_user {
        let path = args.out.canonicalize()?;
        let regions = regions(directory)?;
        let current = args.regions.first().map(|nodes| &nodes.region).or_else(|| regions.first());
        let current = current.map_or("", String::as_str);
        writeln!(out, "\nContexts of {user}, for ~/.config/tombolo/contexts.toml:\n")?;
        writeln!(out, "current = \"{current}\" # what commands use; above all contexts")?;
        for region in &regions {
            writeln!(out, "\n[contexts.{region}]")?;
            writeln!(out, "endpoints = [\"HOST:7101\"] # nodes of the region")?;
            print_paths(&path, &directory.name(user), out)?;
            let server_name = region_dns_name(region, directory.domain());
            writeln!(out, "server_name = \"{server_name}\"")?;
        }
    }
    Ok(())
}

/// The regions whose nodes have certificates, or else a placeholder.
fn regions(directory: &Directory) -> Result<BTreeSet<String>, Failure> {
    let region = |owner| match owner {
        Principal::Node { region, .. } => Some(region),
        Principal::User(_) => None,
    };
    let regions: BTreeSet<String> =
        directory.certificates()?.into_keys().filter_map(region).collect();
    Ok(if regions.is_empty() { BTreeSet::from(["REGION".to_owned()]) } else { regions })
}

fn print_paths(directory: &Path, name: &str, out: &mut dyn Write) -> std::io::Result<()> {
    for (key, file) in [
        ("ca", "ca.crt".to_owned()),
        ("cert", format!("{name}.crt")),
        ("key", format!("{name}.key")),
    ] {
        let path = directory.join(file).display().to_string();
        writeln!(out, "{key} = {}", toml::Value::String(path))?;
    }
    Ok(())
}

/// Whether nodes use this domain if they configure none.
fn is_default_domain(domain: &str) -> bool {
    domain.split_once('.').is_some_and(|(cluster, _)| domain == default_domain(cluster))
}
