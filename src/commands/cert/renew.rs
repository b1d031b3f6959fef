//! `cert renew`: replaces certificates, and step by step the root.

use super::{day, days_until, open, print_files, print_warnings};
use crate::exit::Failure;
use crate::io::Io;
use std::io::Write;
use std::path::{Path, PathBuf};
use tombolo_authority::{Directory, Rotation};
use tombolo_net::Principal;

/// Certificates that expire earlier are renewed.
const DAYS_MIN: i64 = 60;

/// Renews certificates: those that expire within 60 days, or the named ones
///
/// The new certificates have the same names and new keys. `--ca` replaces the root CA in three
/// steps, while the cluster is running. Each step prints what to do before the next one.
#[derive(Clone, Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  tombolo cert renew
  tombolo cert renew node-1.us admin.user
  tombolo cert renew --ca
  tombolo cert renew --ca=switch
  tombolo cert renew --ca=finish")]
pub struct RenewCert {
    /// Nodes and users, as in node-1.us and admin.user
    #[arg(value_name = "NAME")]
    pub names: Vec<String>,
    /// Replace the root CA, beginning with the step `start`
    #[arg(
        long,
        value_name = "STEP",
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "start",
        conflicts_with = "names"
    )]
    pub ca: Option<RotationStep>,
    /// The directory
    #[arg(long, value_name = "DIRECTORY", default_value = "certs")]
    pub out: PathBuf,
}

/// A step of replacing the root CA.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum RotationStep {
    /// Add a new root to ca.crt
    Start,
    /// Renew all certificates with the new root
    Switch,
    /// Remove the old root from ca.crt
    Finish,
}

pub(super) fn renew(args: &RenewCert, io: &mut Io) -> Result<(), Failure> {
    let directory = open(&args.out)?;
    if let Some(step) = args.ca {
        return rotate(&directory, &args.out, step, io);
    }
    let certificates = directory.certificates()?;
    let owners: Vec<Principal> = if args.names.is_empty() {
        let expiring = certificates.iter().filter(|(_, it)| days_until(it.validity.end) < DAYS_MIN);
        expiring.map(|(owner, _)| owner.clone()).collect()
    } else {
        let owner = |name: &String| {
            let owner = directory.owner(name.trim_end_matches(".crt"));
            owner.filter(|owner| certificates.contains_key(owner)).ok_or_else(|| {
                Failure::Usage(format!(
                    "{} has no certificate `{name}`; names are those of the files, as in node-1.us",
                    args.out.display()
                ))
            })
        };
        args.names.iter().map(owner).collect::<Result<_, _>>()?
    };
    if owners.is_empty() {
        write!(io.out, "No certificate expires within {DAYS_MIN} days.")?;
        let first = certificates.iter().min_by_key(|(_, certificate)| certificate.validity.end);
        if let Some((owner, certificate)) = first {
            let (name, day) = (directory.name(owner), day(certificate.validity.end));
            write!(io.out, " The first is {name}, on {day}.")?;
        }
        writeln!(io.out)?;
        return print_warnings(&directory, io);
    }
    directory.renew(&owners)?;
    print_files(&directory, &args.out, false, &owners, &mut io.out)?;
    writeln!(io.out, "\nNodes load new files within 30 seconds, without a restart.")?;
    print_warnings(&directory, io)
}

fn rotate(
    directory: &Directory,
    path: &Path,
    step: RotationStep,
    io: &mut Io,
) -> Result<(), Failure> {
    let rotation = directory.rotation()?;
    let below_old_root = match rotation {
        // An interrupted step is repeated.
        Rotation::Switched => directory.owners_below_old_root()?,
        Rotation::None | Rotation::Added => Vec::new(),
    };
    match (step, rotation) {
        (RotationStep::Start, Rotation::None) => {
            directory.add_root()?;
            print_files(directory, path, true, &[], &mut io.out)?;
            writeln!(
                io.out,
                "\nca.crt has a new root, which has not issued any certificate yet.\n\
                 When every node and client has this file, run: tombolo cert renew --ca=switch"
            )?;
        }
        (RotationStep::Switch, _) if rotation == Rotation::Added || !below_old_root.is_empty() => {
            let owners: Vec<Principal> = match rotation {
                Rotation::Added => directory.certificates()?.into_keys().collect(),
                Rotation::None | Rotation::Switched => below_old_root,
            };
            directory.switch_root()?;
            print_files(directory, path, false, &owners, &mut io.out)?;
            writeln!(
                io.out,
                "\nThe new root has issued these certificates.\n\
                 When every node and client has its files, run: tombolo cert renew --ca=finish"
            )?;
        }
        (RotationStep::Finish, Rotation::Switched) if below_old_root.is_empty() => {
            directory.remove_old_root()?;
            print_files(directory, path, true, &[], &mut io.out)?;
            writeln!(
                io.out,
                "\nca.crt has only the new root. Nodes that have this file reject certificates of \
                 the old one."
            )?;
        }
        (_, Rotation::None) => {
            return Err(Failure::Usage(
                "the root CA is not being replaced; to begin, run `tombolo cert renew --ca`".into(),
            ));
        }
        (_, Rotation::Added) => {
            return Err(Failure::Usage(
                "ca.crt has a new root already; when every node and client has this file, run \
                 `tombolo cert renew --ca=switch`"
                    .into(),
            ));
        }
        (_, Rotation::Switched) => {
            let next = if below_old_root.is_empty() { "finish" } else { "switch" };
            return Err(Failure::Usage(format!(
                "the next step is `tombolo cert renew --ca={next}`"
            )));
        }
    }
    Ok(())
}
