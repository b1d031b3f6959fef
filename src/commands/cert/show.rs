//! `cert show`.

use super::{day, days_until, warn_of_restricted_address};
use crate::exit::Failure;
use crate::io::Io;
use crate::output::{Format, escape, json_list, table};
use serde::Serialize;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::SystemTime;
use tombolo_authority::Certificate;
use tombolo_net::Principal;
use tombolo_text::SMALL_FILE_BYTES_MAX;

/// Shows the owners, names and expiry of certificates
///
/// Certificates of a server are shown even if clients reject them.
#[derive(Clone, Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  tombolo cert show
  tombolo cert show certs/node-1.us.crt
  tombolo cert show 10.0.0.1:7101
  tombolo cert show /etc/tombolo -o json")]
pub struct ShowCert {
    /// A PEM file, a directory with .crt files, or a server as host:port
    #[arg(value_name = "SOURCE", default_value = "certs")]
    pub source: PathBuf,
    /// Output format [default: table on a terminal, else jsonl]
    #[arg(short, long, value_enum, value_name = "FORMAT")]
    pub output: Option<Format>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct CertificateJson {
    /// The file, or the address of the server.
    source: String,
    /// `node`, `user`, `ca` or `other`.
    kind: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    region: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    node_id: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    user: Option<String>,
    subject: String,
    names: Vec<String>,
    issuer: String,
    start_time: String,
    expire_time: String,
    remaining_days: i64,
    fingerprint: String,
}

impl CertificateJson {
    fn new(source: &Path, it: &Certificate) -> Self {
        let (kind, region, node_id, user) = match &it.owner {
            Some(Principal::Node { region, id }) => {
                ("node", Some(region.clone()), Some(id.to_string()), None)
            }
            Some(Principal::User(name)) => ("user", None, None, Some(name.clone())),
            None if it.is_authority => ("ca", None, None, None),
            None => ("other", None, None, None),
        };
        Self {
            source: source.display().to_string(),
            kind,
            region,
            node_id,
            user,
            subject: it.subject.clone(),
            names: it.names.iter().map(ToString::to_string).collect(),
            issuer: it.issuer.clone(),
            start_time: show_time(it.validity.start),
            expire_time: show_time(it.validity.end),
            remaining_days: days_until(it.validity.end),
            fingerprint: it.fingerprint.clone(),
        }
    }
}

pub(super) async fn show(args: &ShowCert, io: &mut Io) -> Result<(), Failure> {
    let is_directory = args.source.is_dir();
    let chains = match address(&args.source) {
        _ if is_directory => read_directory(&args.source)?,
        Some(address) => vec![(args.source.clone(), read_server(address).await?)],
        None => vec![(args.source.clone(), read_file(&args.source)?)],
    };
    let restricted: Vec<String> = chains.iter().filter_map(|(_, it)| name_to_renew(it)).collect();
    let mut certificates = Vec::new();
    for (source, mut chain) in chains {
        // A directory lists the owners, without their CAs.
        if is_directory && chain.first().is_some_and(|first| !first.is_authority) {
            chain.truncate(1);
        }
        certificates.extend(chain.into_iter().map(|it| (source.clone(), it)));
    }
    let format = args.output.unwrap_or(if io.out_is_tty { Format::Table } else { Format::Jsonl });
    match format {
        Format::Json | Format::Jsonl => {
            let row = |(file, it): &(PathBuf, Certificate)| CertificateJson::new(file, it);
            json_list(&mut io.out, format, "certificates", certificates.iter().map(row))?;
        }
        Format::Raw => {
            certificates.iter().try_for_each(|(_, it)| write!(io.out, "{}", it.pem))?;
        }
        Format::Table if is_directory => {
            let row = |(file, it): &(PathBuf, Certificate)| {
                let file = file.file_name().unwrap_or_default().to_string_lossy().into_owned();
                [file, owner(it), day(it.validity.end), remaining(it), escape(it.issuer.as_bytes())]
            };
            let header = ["FILE", "OWNER", "EXPIRES", "REMAINING", "ISSUER"];
            table(&mut io.out, header, certificates.iter().map(row))?;
        }
        Format::Table => {
            for (index, (_, certificate)) in certificates.iter().enumerate() {
                if index > 0 {
                    writeln!(io.out)?;
                }
                print_details(certificate, &mut io.out)?;
            }
        }
    }
    Ok(warn_of_restricted_address(&restricted, io)?)
}

/// The name of a node for `cert renew`, if some clients refuse its certificate.
fn name_to_renew(chain: &[Certificate]) -> Option<String> {
    let owner = chain.first()?.owner.as_ref()?;
    let name = owner.dns_name("");
    Certificate::has_restricted_address(chain)
        .then(|| escape(name.trim_end_matches('.').as_bytes()))
}

/// The source, if it is a server.
fn address(source: &Path) -> Option<&str> {
    let (_, port) = source.to_str()?.rsplit_once(':')?;
    let is_address = port.parse::<u16>().is_ok() && !source.exists();
    source.to_str().filter(|_| is_address)
}

async fn read_server(address: &str) -> Result<Vec<Certificate>, Failure> {
    let owned = address.to_owned();
    let read = tokio::task::spawn_blocking(move || Certificate::of_server(&owned)).await;
    read.map_err(|error| error.to_string())
        .flatten()
        .map_err(|reason| Failure::Unreachable(format!("{address}: {reason}")))
}

/// The certificates of each `.crt` file.
fn read_directory(path: &Path) -> Result<Vec<(PathBuf, Vec<Certificate>)>, Failure> {
    let failed = |error| Failure::Other(format!("{}: {error}", path.display()));
    let entries = std::fs::read_dir(path).map_err(failed)?;
    let files = entries.map(|entry| entry.map(|entry| entry.path()));
    let mut files: Vec<PathBuf> = files.collect::<Result<_, _>>().map_err(failed)?;
    files.retain(|file| file.extension().is_some_and(|extension| extension == "crt"));
    files.sort();
    if files.is_empty() {
        return Err(Failure::Usage(format!("{} has no .crt files", path.display())));
    }
    files.into_iter().map(|file| read_file(&file).map(|chain| (file, chain))).collect()
}

fn read_file(path: &Path) -> Result<Vec<Certificate>, Failure> {
    let failed = |reason| Failure::Other(format!("{}: {reason}", path.display()));
    let bytes = tombolo_text::read(path, SMALL_FILE_BYTES_MAX);
    let bytes = bytes.map_err(|error| failed(error.to_string()))?;
    // The text around the certificates may have any encoding.
    let text =
        tombolo_text::decode(&bytes).unwrap_or_else(|_| String::from_utf8_lossy(&bytes).into());
    Certificate::parse_all(&text).map_err(failed)
}

fn print_details(it: &Certificate, out: &mut dyn Write) -> std::io::Result<()> {
    let names: Vec<String> =
        it.names.iter().map(|name| escape(name.to_string().as_bytes())).collect();
    let (start, end) = (show_time(it.validity.start), show_time(it.validity.end));
    writeln!(out, "owner       {}", owner(it))?;
    writeln!(out, "names       {}", names.join(", "))?;
    writeln!(out, "issuer      {}", escape(it.issuer.as_bytes()))?;
    writeln!(out, "valid       {start} to {end} ({})", remaining(it))?;
    writeln!(out, "fingerprint {}", it.fingerprint)
}

fn owner(it: &Certificate) -> String {
    match &it.owner {
        Some(owner) => owner.to_string(),
        None => escape(it.subject.as_bytes()),
    }
}

fn remaining(it: &Certificate) -> String {
    match days_until(it.validity.end) {
        _ if it.validity.start > SystemTime::now() => "not valid yet".to_owned(),
        days if days < 0 => "expired".to_owned(),
        1 => "1 day".to_owned(),
        days => format!("{days} days"),
    }
}

fn show_time(time: SystemTime) -> String {
    humantime::format_rfc3339_seconds(time).to_string()
}
