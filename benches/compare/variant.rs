//! A server that differs from the default one: another program, other settings, or both.

use std::fmt::Write as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;

use anyhow::Context;

use crate::servers::{Cluster, Environment, Servers};

/// Lets replicas move however full the one disk of all nodes is.
pub(crate) const SHARED_DISK: &str = "placement.max_disk_percent=100";

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Variant {
    program: PathBuf,
    /// Environment variables, as `NAME=VALUE`.
    variables: Vec<String>,
    shards: Option<u16>,
}

impl Variant {
    /// Each change is the path of a program, `baseline`, `KEY=VALUE` or `VARIABLE=VALUE`.
    ///
    /// # Errors
    /// If the number of shards is invalid, or the baseline is missing.
    pub(crate) fn parse(
        changes: &[impl AsRef<str>],
        environment: &Environment,
    ) -> anyhow::Result<Self> {
        let mut variant =
            Self { program: environment.tombolo.clone(), variables: Vec::new(), shards: None };
        for change in changes.iter().map(AsRef::as_ref) {
            let is_name = |name: &str| {
                !name.is_empty()
                    && name.chars().all(|c| c.is_ascii_alphanumeric() || "._".contains(c))
            };
            match change.split_once('=').filter(|(name, _)| is_name(name)) {
                Some(("shards", count)) => variant.shards = Some(count.parse().context("shards")?),
                Some((name, _)) if name.starts_with(char::is_uppercase) => {
                    variant.variables.push(change.to_owned());
                }
                Some((key, value)) => {
                    let name = key.replace('.', "__").to_uppercase();
                    variant.variables.push(format!("TOMBOLO__{name}={value}"));
                }
                None if change == "baseline" => {
                    let baseline = environment.baseline.clone();
                    variant.program = baseline.context("no baseline was given; use --baseline")?;
                }
                None => variant.program = change.into(),
            }
        }
        Ok(variant)
    }

    /// Starts a cluster of this server.
    ///
    /// # Errors
    /// If a node does not start.
    pub(crate) async fn start(
        &self,
        environment: &Environment,
        cluster: Cluster,
    ) -> anyhow::Result<Servers> {
        let tombolo = environment.new_directory("variant")?.join("tombolo");
        std::fs::write(&tombolo, self.script())?;
        std::fs::set_permissions(&tombolo, std::fs::Permissions::from_mode(0o700))?;
        let cluster = Cluster { shards: self.shards.or(cluster.shards), ..cluster };
        Environment { tombolo, ..environment.clone() }.start(cluster).await
    }

    /// A shell script that replaces itself by the program, with the variables.
    fn script(&self) -> String {
        let quoted = |text: &str| format!("'{}'", text.replace('\'', r"'\''"));
        let mut script = "#!/bin/sh\n".to_owned();
        for variable in &self.variables {
            writeln!(script, "export {}", quoted(variable)).ok();
        }
        script + &format!("exec {} \"$@\"\n", quoted(&self.program.to_string_lossy()))
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    fn parse(changes: &[&str], baseline: Option<&str>) -> anyhow::Result<Variant> {
        let environment = Environment {
            tombolo: "new".into(),
            baseline: baseline.map(PathBuf::from),
            etcd: PathBuf::new(),
            data: PathBuf::new(),
            node_cpu: None,
        };
        Variant::parse(changes, &environment)
    }

    #[test]
    fn a_change_is_a_program_a_key_or_a_variable() {
        let variant = parse(&["raft.lease_reads=true", "A_B=c=d", "shards=16", "bin/x=y"], None);

        let variables = vec!["TOMBOLO__RAFT__LEASE_READS=true".to_owned(), "A_B=c=d".to_owned()];
        let expected = Variant { program: "bin/x=y".into(), variables, shards: Some(16) };
        assert_eq!(variant.unwrap(), expected);
        assert_eq!(parse(&[], Some("old")).unwrap().program, Path::new("new"));
        assert_eq!(parse(&["baseline"], Some("old")).unwrap().program, Path::new("old"));
        assert!(parse(&["baseline"], None).is_err());
        assert!(parse(&["shards=many"], None).is_err());
    }

    #[test]
    fn the_script_passes_values_and_arguments_unchanged() {
        let script = parse(&["printenv", "VALUE=it's $HOME"], None).unwrap().script();

        let output = std::process::Command::new("sh").args(["-c", &script, "sh", "VALUE"]).output();

        assert_eq!(output.unwrap().stdout, b"it's $HOME\n");
    }
}
