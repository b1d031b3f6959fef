//! Prepares a program before its first instruction: its host, its clock and its environment.

use std::fs;

use tombolo_guest::{HOST_VARIABLE, Host};

use crate::{
    clock::Patch,
    error::{Error, Result},
    tracee::{Tracee, size},
    world::World,
};

/// Hides the instruction `rdrand` from AWS-LC and OpenSSL. With its address, it keeps the stack aligned.
const VARIABLE: &[u8; 40] = b"OPENSSL_ia32cap=~0x4000000000000000\0\0\0\0\0";

impl World {
    /// Turns on the program's host, and returns that. It is `parent`, unless the environment names another.
    pub(crate) fn prepare_program(
        &mut self,
        tracee: &mut Tracee,
        parent: Host,
    ) -> Result<(Host, Patch)> {
        let environment = fs::read(format!("/proc/{}/environ", tracee.tid))?;
        let environment = String::from_utf8_lossy(&environment);
        let mut variables = environment.split('\0').filter_map(|it| it.split_once('='));
        let host = match variables.find(|(name, _)| *name == HOST_VARIABLE) {
            None => parent,
            Some((_, value)) => {
                let host = value.parse().ok().map(Host).filter(|&it| self.has_host(it));
                host.ok_or_else(|| Error::UnknownHost(value.to_owned()))?
            }
        };
        self.network.turn_on(host, self.now);
        let patch = self.vdso.patch(tracee, self.wall_clock_start(host))?;
        add_variable(tracee)?;
        Ok((host, patch))
    }
}

/// The stack begins with the number of arguments, their addresses, those of the variables, and pairs
/// from the kernel. Each list ends with a zero. They move down, because programs may write to a variable.
fn add_variable(tracee: &mut Tracee) -> nix::Result<()> {
    let top = tracee.registers.rsp;
    let after_list = |mut at: u64, step: u64| -> nix::Result<u64> {
        while tracee.read_words(at)? != [0] {
            at += step;
        }
        Ok(at + step)
    };
    let variables = after_list(top + 8, 8)?;
    let end = after_list(after_list(variables, 8)?, 16)?;
    let mut lists = vec![0; size(end - top)];
    tracee.read(top, &mut lists)?;
    let (before, after) = lists.split_at(size(variables - top));
    let address = end - VARIABLE.len() as u64;
    let moved = [before, &address.to_ne_bytes(), after, VARIABLE].concat();
    tracee.registers.rsp = end - moved.len() as u64;
    tracee.write(tracee.registers.rsp, &moved)
}
