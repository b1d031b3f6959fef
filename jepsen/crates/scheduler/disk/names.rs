//! Changes of directories, and how they are undone.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::{MetadataExt, symlink},
    path::{Path, PathBuf},
};

pub(crate) enum NameChange {
    Created(PathBuf),
    Removed(PathBuf, Removed),
    Renamed { from: PathBuf, to: PathBuf, replaced: Option<Removed> },
}

/// What a name has stood for.
pub(crate) enum Removed {
    File(File),
    Directory(fs::Permissions),
    Link(PathBuf),
}

impl NameChange {
    pub(crate) fn directories(&self) -> impl Iterator<Item = &Path> {
        let paths = match self {
            Self::Created(path) | Self::Removed(path, _) => [path, path],
            Self::Renamed { from, to, .. } => [from, to],
        };
        paths.into_iter().filter_map(|it| it.parent())
    }

    pub(super) fn removed_inode(&self) -> Option<u64> {
        match self {
            Self::Removed(_, Removed::File(file))
            | Self::Renamed { replaced: Some(Removed::File(file)), .. } => {
                file.metadata().ok().map(|it| it.ino())
            }
            _ => None,
        }
    }

    /// All later changes must have been undone.
    pub(super) fn undo(self) -> io::Result<()> {
        // The directories must not get the real time.
        let with_time = |path| File::open(path).and_then(|it| Ok((it.metadata()?.modified()?, it)));
        let directories = self.directories().map(with_time).collect::<io::Result<Vec<_>>>()?;
        self.reverse()?;
        directories.into_iter().try_for_each(|(time, directory)| directory.set_modified(time))
    }

    fn reverse(self) -> io::Result<()> {
        match self {
            // The test may have put files there, too.
            Self::Created(path) if path.is_dir() => fs::remove_dir_all(path),
            Self::Created(path) => fs::remove_file(path),
            Self::Removed(path, removed) => removed.restore(&path),
            Self::Renamed { from, to, replaced } => {
                fs::rename(&to, from)?;
                replaced.map_or(Ok(()), |it| it.restore(&to))
            }
        }
    }
}

impl Removed {
    /// Keeps what is at a path, before it is removed. `None` if there is nothing that can be read.
    pub(crate) fn keep(path: &Path) -> io::Result<Option<Self>> {
        Ok(match fs::symlink_metadata(path) {
            Ok(it) if it.is_file() => File::open(path).ok().map(Self::File),
            Ok(it) if it.is_dir() => Some(Self::Directory(it.permissions())),
            Ok(it) if it.is_symlink() => Some(Self::Link(fs::read_link(path)?)),
            _ => None,
        })
    }

    fn restore(self, path: &Path) -> io::Result<()> {
        match self {
            // A file without a name cannot get one again.
            Self::File(mut file) => {
                let (metadata, mut copy) = (file.metadata()?, File::create_new(path)?);
                io::copy(&mut file, &mut copy)?;
                copy.set_permissions(metadata.permissions())?;
                copy.set_modified(metadata.modified()?)
            }
            Self::Directory(permissions) => {
                fs::create_dir(path).and_then(|()| fs::set_permissions(path, permissions))
            }
            Self::Link(target) => symlink(target, path),
        }
    }
}
