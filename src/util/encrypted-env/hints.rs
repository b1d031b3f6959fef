//! The hints that RocksDB gives the kernel for plain files.

pub(crate) use self::system::{expect_random_reads, start_read, start_sync};

#[cfg(target_os = "linux")]
#[expect(unsafe_code, reason = "the standard library lacks these system calls")]
mod system {
    use std::{ffi::c_int, fs::File, io, os::fd::AsRawFd as _};

    pub(crate) fn expect_random_reads(file: &File) {
        advise(file, 0, 0, libc::POSIX_FADV_RANDOM);
    }

    pub(crate) fn start_read(file: &File, offset: u64, length: u64) {
        advise(file, offset, length, libc::POSIX_FADV_WILLNEED);
    }

    fn advise(file: &File, offset: u64, length: u64, advice: c_int) {
        let (offset, length) = (offset.cast_signed(), length.cast_signed());
        // SAFETY: the descriptor is open, and no memory is passed.
        unsafe { libc::posix_fadvise(file.as_raw_fd(), offset, length, advice) };
    }

    pub(crate) fn start_sync(file: &File, offset: u64, length: u64) -> io::Result<()> {
        let (offset, length) = (offset.cast_signed(), length.cast_signed());
        let flags = libc::SYNC_FILE_RANGE_WRITE;
        // SAFETY: the descriptor is open, and no memory is passed.
        if unsafe { libc::sync_file_range(file.as_raw_fd(), offset, length, flags) } == 0 {
            return Ok(());
        }
        let error = io::Error::last_os_error();
        if error.kind() == io::ErrorKind::Unsupported { Ok(()) } else { Err(error) }
    }
}

#[cfg(not(target_os = "linux"))]
mod system {
    use std::{fs::File, io};

    pub(crate) fn expect_random_reads(_: &File) {}

    pub(crate) fn start_read(_: &File, _: u64, _: u64) {}

    pub(crate) fn start_sync(_: &File, _: u64, _: u64) -> io::Result<()> {
        Ok(())
    }
}
