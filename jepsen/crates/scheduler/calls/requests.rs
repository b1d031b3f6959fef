//! The call with which a guest controls its world (`tombolo-guest`).

use nix::errno::Errno;
use serde_json::{Value, json};
use tombolo_guest::{REPLY_BYTES_MAX, Request};

use super::{Call, Outcome, returning};
use crate::{
    threads::{Process, ThreadId},
    world::World,
};

pub(super) fn answer(call: &mut Call<'_>) -> Outcome {
    let request = call.tracee().read_string(call.arguments[0])?;
    let request = serde_json::from_slice(&request).map_err(|_| Errno::EINVAL)?;
    let reply = execute(call.world, request)?.to_string();
    if REPLY_BYTES_MAX < reply.len() {
        return Err(Errno::E2BIG.into());
    }
    call.tracee().write(call.arguments[1], reply.as_bytes())?;
    returning(reply.len() as u64)
}

fn execute(world: &mut World, request: Request) -> Outcome<Value> {
    match request {
        Request::Mount(host, _)
        | Request::DiskFaults(host)
        | Request::SetDiskFaults(host, _)
        | Request::CutPower(host)
        | Request::StarveThread(host, _)
        | Request::SetClockOffset(host, _)
            if !world.has_host(host) =>
        {
            return Err(Errno::ENXIO.into());
        }
        Request::Mount(host, directory) => world.mount(host, &directory)?,
        Request::SetDiskFaults(host, faults) => {
            world.disk(host).ok_or(Errno::ENODEV)?.faults = faults;
        }
        Request::CutPower(host) => world.cut_power(host)?,
        Request::SetClockOffset(host, millis) => world.set_clock_offset(host, millis)?,
        Request::StarveThread(host, time) => world.starve_thread(host, time),
        Request::SetLink(from, to, link) => world.change_link(from, to, |it| *it = link),
        Request::ResetConnections(host) => world.reset_connections(host),
        Request::ResetBetween(one, other) => world.reset_between(one, other),

        Request::AddHost => return Ok(json!(world.add_host())),
        Request::DiskFaults(host) => {
            return Ok(json!(world.disk(host).ok_or(Errno::ENODEV)?.faults));
        }
        Request::Link(from, to) => return Ok(json!(world.network.link(from, to))),
        Request::Traffic(pair) => {
            return Ok(json!(world.traffic(|from, to| pair.is_none_or(|it| it == (from, to)))));
        }
        Request::IsPaused(id) => {
            let process = ThreadId::from_guest(id.cast_signed()).map(Process);
            let state = process.and_then(|it| world.threads.find(it));
            return Ok(json!(state.filter(|it| it.status.is_none()).map(|it| it.is_paused)));
        }
        Request::Trace => return Ok(json!(world.trace().to_string())),
    }
    Ok(Value::Null)
}
