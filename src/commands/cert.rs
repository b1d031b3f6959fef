//! `cert`: creates, renews and shows certificates. Needs no running cluster.
//!
//! Not here: the directory and the certificates themselves (`tombolo-authority`).

mod create;
mod renew;
mod show;

use crate::exit::{Exit, Failure};
use crate::io::Io;
use crate::output::{Format, table};
use clap::Subcommand;
use std::io::Write;
use std::path::Path;
use std::time::{Duration, SystemTime};
use tombolo_authority::{Directory, Error};
use tombolo_health::show::days_until;
use tombolo_net::Principal;
use tombolo_text::Warning;

use self::{create::CreateCert, renew::RenewCert, show::ShowCert};

/// How early the root's expiry is reported. Certificates do not outlive the root, so new ones become
/// valid for less and less time.
const ROOT_WARNING: Duration = Duration::from_secs(2 * 365 * 24 * 60 * 60);

/// Creates, renews and shows certificates
#[derive(Clone, Debug, Subcommand)]
pub enum CertCommand {
    Create(CreateCert),
    Renew(RenewCert),
    Show(ShowCert),
}

impl CertCommand {
    pub(crate) fn output(&self) -> Option<Format> {
        match self {
            Self::Create(_) | Self::Renew(_) => None,
            Self::Show(args) => args.output,
        }
    }
}

pub(crate) async fn cert(command: &CertCommand, io: &mut Io) -> Result<Exit, Failure> {
    match command {
        CertCommand::Create(args) => create::create(args, io)?,
        CertCommand::Renew(args) => renew::renew(args, io)?,
        CertCommand::Show(args) => show::show(args, io).await?,
    }
    Ok(Exit::Ok)
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        match error {
            Error::Name(_) => Self::Usage(error.to_string()),
            Error::File { .. } | Error::Issue(_) => Self::Other(error.to_string()),
        }
    }
}

/// Opens a directory that `cert create` has created.
fn open(path: &Path) -> Result<Directory, Failure> {
    if !Directory::exists(path) {
        return Err(Failure::Usage(format!(
            "{} has no certificates: create them with `tombolo cert create`, or pass their \
             directory with --out",
            path.display()
        )));
    }
    Ok(Directory::open(path)?)
}

/// Prints which files go to which machine.
fn print_files(
    directory: &Directory,
    path: &Path,
    has_new_roots: bool,
    owners: &[Principal],
    out: &mut dyn Write,
) -> std::io::Result<()> {
    let roots = has_new_roots.then(|| ["every node and client".to_owned(), "ca.crt".to_owned()]);
    let row = |owner: &Principal| {
        let name = directory.name(owner);
        [owner.to_string(), format!("{name}.crt  {name}.key")]
    };
    let header = ["COPY TO".to_owned(), format!("FILES IN {}", path.display())];
    let header = [header[0].as_str(), header[1].as_str()];
    table(out, header, roots.into_iter().chain(owners.iter().map(row)))
}

/// Warns that some clients refuse a certificate. `names` are those for `cert renew`.
fn warn_of_restricted_address(names: &[String], io: &mut Io) -> std::io::Result<()> {
    if names.is_empty() {
        return Ok(());
    }
    let text = format!(
        "gRPC clients in Python and Java refuse a certificate with an IP address if its CA \
         restricts addresses; with authority/root.pem in place, run `tombolo cert renew {}`",
        names.join(" ")
    );
    writeln!(io.err, "{}", Warning::Advice.of(text))
}

/// Warns of what the operator has to renew.
fn print_warnings(directory: &Directory, io: &mut Io) -> Result<(), Failure> {
    let owners = directory.owners_with_restricted_address()?;
    let names: Vec<String> = owners.iter().map(|owner| directory.name(owner)).collect();
    warn_of_restricted_address(&names, io)?;
    let expiry = directory.expiry()?;
    if expiry < SystemTime::now() + ROOT_WARNING {
        let text = format!(
            "the root CA expires on {}, and all certificates with it; replace it with \
             `tombolo cert renew --ca`",
            day(expiry)
        );
        writeln!(io.err, "{}", Warning::Advice.of(text))?;
    }
    Ok(())
}

/// The date in UTC.
fn day(time: SystemTime) -> String {
    let time = humantime::format_rfc3339_seconds(time).to_string();
    time.split('T').next().unwrap_or_default().to_owned()
}
