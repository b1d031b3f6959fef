//! Finds running demos.
//!
//! A running demo has a file `running.json` in its data directory. The file `current` in the user's
//! runtime directory (`$XDG_RUNTIME_DIR/tombolo-demo`, else `tombolo-demo-UID` in the temporary
//! directory) contains the data directory of the demo started last.
//!
//! Invariants:
//! * Files are replaced atomically, by renaming.
//! * Only the user can access the runtime directory. Otherwise, another user could redirect
//!   commands to another demo.
//!
//! Not here: the control protocol (`control`).

use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use tombolo_files::Access;

use crate::layout::Layout;
use crate::processes::Fleet;

const RUNNING_FILE: &str = "running.json";
const CURRENT_FILE: &str = "current";
/// The system limit is 104 or 108 bytes.
const MAX_SOCKET_PATH: usize = 100;

/// The description of a running demo, which `--ready-file` also contains.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunningDemo {
    pub cluster_id: String,
    /// Process id of the demo.
    pub pid: u32,
    /// Absolute path.
    pub data_dir: PathBuf,
    /// Unix socket of the control protocol.
    pub control_socket: PathBuf,
    /// Ordered by region number.
    pub regions: Vec<RunningRegion>,
    /// Ordered by region.
    pub nodes: Vec<RunningNode>,
}

/// A region of a running demo.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunningRegion {
    pub name: String,
    /// Client addresses of its nodes.
    pub endpoints: Vec<String>,
}

/// A node of a running demo.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunningNode {
    /// For example `us-2`.
    pub name: String,
    /// For example `us`.
    pub region: String,
    /// From 1, unique within the region.
    pub node_id: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
    /// Process id at the time of writing; `None` if it was not running.
    pub pid: Option<u32>,
    pub client: String,
    pub raft: String,
    pub link: String,
    pub http: String,
    /// Path of its log file.
    pub log: PathBuf,
}

impl RunningDemo {
    /// Describes the current state of a demo.
    #[must_use]
    pub fn describe(layout: &Layout, fleet: &Fleet, control_socket: &Path) -> Self {
        let regions = layout.shape.regions.iter().map(|name| RunningRegion {
            name: name.clone(),
            endpoints: layout.nodes_of(name).map(|node| node.client.to_string()).collect(),
        });
        let nodes = layout.nodes.iter().map(|node| RunningNode {
            name: node.name.clone(),
            region: node.region.clone(),
            node_id: node.node_id,
            zone: node.zone.clone(),
            pid: fleet.state(&node.name).ok().and_then(|state| state.pid()),
            client: node.client.to_string(),
            raft: node.raft.to_string(),
            link: node.link.to_string(),
            http: node.http.to_string(),
            log: node.log_path(),
        });
        Self {
            cluster_id: layout.shape.cluster_id.clone(),
            pid: std::process::id(),
            data_dir: layout.data_dir.clone(),
            control_socket: control_socket.to_owned(),
            regions: regions.collect(),
            nodes: nodes.collect(),
        }
    }
}

/// The registry of running demos, in the user's runtime directory.
#[derive(Clone, Debug)]
pub struct Registry {
    runtime_dir: PathBuf,
}

impl Registry {
    /// Opens the user's runtime directory, and creates it if necessary.
    ///
    /// # Errors
    /// [`io::ErrorKind::PermissionDenied`] if other users have access, or any other I/O error.
    pub fn of_user() -> io::Result<Self> {
        let uid = rustix::process::getuid().as_raw();
        let runtime_dir = match std::env::var_os("XDG_RUNTIME_DIR").map(PathBuf::from) {
            Some(base) if base.is_absolute() && base.is_dir() => base.join("tombolo-demo"),
            Some(_) | None => std::env::temp_dir().join(format!("tombolo-demo-{uid}")),
        };
        Self::at(runtime_dir)
    }

    /// Opens a given runtime directory, and creates it if necessary.
    ///
    /// # Errors
    /// As [`Registry::of_user`].
    pub fn at(runtime_dir: PathBuf) -> io::Result<Self> {
        match std::fs::DirBuilder::new().mode(0o700).create(&runtime_dir) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
            Ok(()) | Err(_) => {}
        }
        let metadata = std::fs::symlink_metadata(&runtime_dir)?;
        let uid = rustix::process::getuid().as_raw();
        if !metadata.is_dir() || metadata.uid() != uid || metadata.mode() & 0o077 != 0 {
            let text = format!("{} is not a private directory of this user", runtime_dir.display());
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, text));
        }
        Ok(Self { runtime_dir })
    }

    /// Returns the path of the control socket for a demo in `data_dir`.
    #[must_use]
    pub fn control_socket(&self, data_dir: &Path) -> PathBuf {
        let inside = data_dir.join("control.sock");
        if inside.as_os_str().len() <= MAX_SOCKET_PATH {
            return inside;
        }
        // FNV-1a, because the name must be the same in every process.
        let hash = data_dir
            .as_os_str()
            .as_encoded_bytes()
            .iter()
            .fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
                (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3)
            });
        self.runtime_dir.join(format!("{hash:016x}.sock"))
    }

    /// Registers a demo as the one started last.
    ///
    /// # Errors
    /// Any I/O error.
    pub fn register(&self, running: &RunningDemo) -> io::Result<()> {
        write_json(&running.data_dir.join(RUNNING_FILE), running)?;
        let data_dir = running.data_dir.as_os_str().as_encoded_bytes();
        tombolo_files::replace(&self.runtime_dir.join(CURRENT_FILE), data_dir, Access::Default)
    }

    /// Reverts [`Registry::register`], unless a newer demo has been registered since.
    pub fn unregister(&self, data_dir: &Path, control_socket: &Path) {
        // Errors are ignored, because clients detect stale files.
        std::fs::remove_file(data_dir.join(RUNNING_FILE)).ok();
        std::fs::remove_file(control_socket).ok();
        if self.current().ok().flatten().is_some_and(|current| current == data_dir) {
            std::fs::remove_file(self.runtime_dir.join(CURRENT_FILE)).ok();
        }
    }

    /// Finds the demo in `data_dir`, by default the one started last.
    ///
    /// # Errors
    /// [`io::ErrorKind::NotFound`] if no demo is running, or any other I/O error.
    pub fn find(&self, data_dir: Option<&Path>) -> io::Result<RunningDemo> {
        let not_found = |text: String| io::Error::new(io::ErrorKind::NotFound, text);
        let data_dir = match data_dir {
            Some(data_dir) => data_dir.to_owned(),
            None => self.current()?.ok_or_else(|| {
                not_found("no demo is running; start one with `tombolo demo`".into())
            })?,
        };
        let path = data_dir.join(RUNNING_FILE);
        match std::fs::read(&path) {
            Ok(bytes) => Ok(serde_json::from_slice(&bytes)?),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                Err(not_found(format!("no demo is running in {}", data_dir.display())))
            }
            Err(error) => Err(error),
        }
    }

    fn current(&self) -> io::Result<Option<PathBuf>> {
        let text =
            tombolo_files::if_found(std::fs::read_to_string(self.runtime_dir.join(CURRENT_FILE)))?;
        Ok(text.map(PathBuf::from))
    }
}

/// Writes a file as JSON, atomically.
///
/// # Errors
/// Any I/O error.
pub fn write_json(path: &Path, content: &impl Serialize) -> io::Result<()> {
    let mut bytes = serde_json::to_vec_pretty(content)?;
    bytes.push(b'\n');
    tombolo_files::replace(path, &bytes, Access::Default)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    fn running(data_dir: &Path) -> RunningDemo {
        RunningDemo {
            cluster_id: "demo-1".into(),
            pid: 1,
            data_dir: data_dir.to_owned(),
            control_socket: data_dir.join("control.sock"),
            regions: Vec::new(),
            nodes: Vec::new(),
        }
    }

    /// Registers two demos, the old one first. Returns their data directories.
    fn two_demos() -> (tempfile::TempDir, Registry, PathBuf, PathBuf) {
        let directory = tempfile::tempdir().unwrap();
        let (old, new) = (directory.path().join("old"), directory.path().join("new"));
        std::fs::create_dir(&old).unwrap();
        std::fs::create_dir(&new).unwrap();
        let registry = Registry::at(directory.path().join("runtime")).unwrap();
        registry.register(&running(&old)).unwrap();
        registry.register(&running(&new)).unwrap();
        (directory, registry, old, new)
    }

    #[test]
    fn the_latest_demo_is_found_by_default() {
        let (_directory, registry, old, new) = two_demos();

        assert_eq!(registry.find(None).unwrap().data_dir, new);
        assert_eq!(registry.find(Some(&old)).unwrap().data_dir, old);
    }

    #[test]
    fn unregistering_an_old_demo_keeps_the_newer_one() {
        let (_directory, registry, old, new) = two_demos();

        registry.unregister(&old, &old.join("control.sock"));
        assert_eq!(registry.find(None).unwrap().data_dir, new);

        registry.unregister(&new, &new.join("control.sock"));
        assert_eq!(registry.find(None).unwrap_err().kind(), io::ErrorKind::NotFound);
        assert_eq!(registry.find(Some(&old)).unwrap_err().kind(), io::ErrorKind::NotFound);
    }

    #[test]
    fn a_runtime_directory_that_other_users_can_access_is_rejected() {
        let directory = tempfile::tempdir().unwrap();
        let runtime_dir = directory.path().join("runtime");
        std::fs::create_dir(&runtime_dir).unwrap();
        std::fs::set_permissions(&runtime_dir, std::fs::Permissions::from_mode(0o755)).unwrap();

        let error = Registry::at(runtime_dir).unwrap_err();

        assert_eq!(error.kind(), io::ErrorKind::PermissionDenied);
    }

    #[test]
    fn a_long_data_directory_gets_a_short_socket_path() {
        let directory = tempfile::tempdir().unwrap();
        let registry = Registry::at(directory.path().join("runtime")).unwrap();
        let long = PathBuf::from(format!("/{}", "x".repeat(200)));

        let socket = registry.control_socket(&long);

        assert!(socket.starts_with(directory.path()));
        assert_eq!(socket, registry.control_socket(&long));
        assert_eq!(registry.control_socket(Path::new("/d")), Path::new("/d/control.sock"));
    }
}
