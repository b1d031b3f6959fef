//! The command `scheduler`; see `main.rs`.

use std::{
    env,
    error::Error,
    ffi::OsString,
    fs::{self, File},
    io::{self, BufWriter, Write},
    process::{Command, ExitCode, ExitStatus, Stdio},
    time::Duration,
};

use tempfile::TempDir;
use tombolo_scheduler::{Trace, World};

const TIME_MAX: Duration = Duration::from_secs(3600);

pub(crate) fn main() -> Result<ExitCode, Box<dyn Error>> {
    let mut words = env::args_os().skip(1).peekable();
    let is_twice = words.next_if_eq("--twice").is_some();
    let events_file = words.next_if_eq("--events").and_then(|_| words.next());
    let line = Vec::from_iter(words);
    if line.first().is_none_or(|it| it.as_encoded_bytes().starts_with(b"-")) {
        return Err("usage: scheduler [--twice] [--events FILE] PROGRAM [ARGUMENT...]".into());
    }
    let seed = env::var("TOMBOLO_SEED").map_or(Ok(1), |it| it.parse());
    let seed = seed.map_err(|_| "TOMBOLO_SEED must be a whole number")?;

    let directory = TempDir::new()?;
    let first = run(seed, &line, &directory, is_twice || events_file.is_some());
    io::copy(&mut File::open(directory.path().join("out"))?, &mut io::stdout())?;
    io::copy(&mut File::open(directory.path().join("err"))?, &mut io::stderr())?;
    let (status, trace) = first.map_err(|error| format!("seed {seed}: {error}"))?;
    if let Some((path, events)) = events_file.zip(trace.events()) {
        let mut file = BufWriter::new(File::create(path)?);
        events.iter().try_for_each(|it| writeln!(file, "{it}"))?;
        file.flush()?;
    }
    if is_twice && let Some(it) = trace.difference(&run(seed, &line, &directory, true)?.1) {
        return Err(format!("seed {seed} does not replay: {it}").into());
    }
    if !status.success() {
        eprintln!("scheduler: {status} after {trace}; TOMBOLO_SEED={seed} repeats this run");
    }
    Ok(status.code().and_then(|it| u8::try_from(it).ok()).map_or(ExitCode::FAILURE, ExitCode::from))
}

fn run(
    seed: u64,
    line: &[OsString],
    directory: &TempDir,
    keeps_events: bool,
) -> tombolo_scheduler::Result<(ExitStatus, Trace)> {
    let [out, err, disk] = ["out", "err", "disk"].map(|it| directory.path().join(it));
    let mut command = Command::new(&line[0]);
    command.args(&line[1..]).env("TMPDIR", &disk);
    command.stdin(Stdio::null()).stdout(File::create(out)?).stderr(File::create(err)?);
    if disk.exists() {
        fs::remove_dir_all(&disk)?;
    }
    fs::create_dir(&disk)?;

    let mut world = World::new(seed)?;
    if keeps_events {
        world.keep_events();
    }
    let host = world.add_host();
    world.mount(host, &disk)?;
    let process = world.spawn(host, command)?;
    Ok((world.wait(process, TIME_MAX)?, world.trace().clone()))
}
