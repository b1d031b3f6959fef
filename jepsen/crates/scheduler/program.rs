//! Prepares a program before its first instruction: its host, its clock and its environment.

use std::fs;

use tombolo_guest::{HOST_VARIABLE, Host};

use crate::{
    clock::Patch,
    error::{Error, Result},
    tracee::{Tracee, size},
    world::World,
};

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
        add_variable(tracee, patch.variable())?;
        Ok((host, patch))
    }
}

/// The stack begins with the number of arguments, their addresses, a zero, and the addresses of the
/// variables. The new one is added twice, to keep the stack aligned.
fn add_variable(tracee: &mut Tracee, address: u64) -> nix::Result<()> {
    let [count] = tracee.read_words(tracee.registers.rsp)?;
    let mut start = vec![0; size(8 * (count + 2))];
    tracee.read(tracee.registers.rsp, &mut start)?;
    start.extend([address.to_ne_bytes(); 2].as_flattened());
    tracee.registers.rsp -= 16;
    tracee.write(tracee.registers.rsp, &start)
}
