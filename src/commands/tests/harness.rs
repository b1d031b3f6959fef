//! Runs command lines in this process against a fake region, and captures their output.

use clap::{CommandFactory, Parser};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use std::io::Write;
use std::path::PathBuf;
use std::sync::Arc;
use tombolo_commands::{DataCommand, Exit, Io};
use tombolo_testing::fake::Region;

#[derive(Parser)]
#[command(name = "tombolo")]
pub(crate) struct Cli {
    #[command(subcommand)]
    pub(crate) command: DataCommand,
}

/// The exit code and the output of a command.
#[derive(Debug)]
pub(crate) struct CommandOutput {
    pub(crate) exit: Exit,
    pub(crate) out: Vec<u8>,
    pub(crate) err: String,
}

impl CommandOutput {
    pub(crate) fn text(&self) -> String {
        assert_eq!(self.err, "", "nothing on standard error");
        String::from_utf8(self.out.clone()).expect("text")
    }
}

#[derive(Clone, Default)]
struct Sink(Arc<Mutex<Vec<u8>>>);

impl Write for Sink {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.0.lock().extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

/// A standard output that was closed by its reader.
struct ClosedPipe;

impl Write for ClosedPipe {
    fn write(&mut self, _: &[u8]) -> std::io::Result<usize> {
        Err(std::io::ErrorKind::BrokenPipe.into())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

/// A command line to run.
pub(crate) struct Line {
    words: Vec<String>,
    input: Vec<u8>,
    env: Vec<(String, String)>,
    tty: bool,
    closed: bool,
    interrupt: BoxFuture<'static, ()>,
}

/// Splits `line` at blanks. [`Line::word`] appends a word that contains blanks.
pub(crate) fn line(line: &str) -> Line {
    Line {
        words: std::iter::once("tombolo").chain(line.split(' ')).map(String::from).collect(),
        input: Vec::new(),
        env: Vec::new(),
        tty: false,
        closed: false,
        interrupt: Box::pin(std::future::pending()),
    }
}

impl Line {
    pub(crate) fn word(mut self, word: impl Into<PathBuf>) -> Self {
        self.words.push(word.into().into_os_string().into_string().expect("text"));
        self
    }

    pub(crate) fn input(mut self, input: impl Into<Vec<u8>>) -> Self {
        self.input = input.into();
        self
    }

    pub(crate) fn env(mut self, name: &str, value: impl Into<String>) -> Self {
        self.env.push((name.into(), value.into()));
        self
    }

    /// Pretends that standard output is a terminal.
    pub(crate) fn on_tty(mut self) -> Self {
        self.tty = true;
        self
    }

    /// Pretends that standard output has been closed.
    pub(crate) fn closed(mut self) -> Self {
        self.closed = true;
        self
    }

    pub(crate) fn interrupted_by(
        mut self,
        interrupt: impl Future<Output = ()> + Send + 'static,
    ) -> Self {
        self.interrupt = Box::pin(interrupt);
        self
    }

    /// Runs the command against the region's first node.
    pub(crate) async fn at(self, region: &Region) -> CommandOutput {
        let address = region.addresses[0].clone();
        let mut output = self.env("TOMBOLO_ENDPOINTS", address).run().await;
        for (index, address) in region.addresses.iter().enumerate() {
            // Padded to the length of an address with a five-digit port, so that tables do not
            // depend on the port.
            let name = format!("127.0.0.1:NODE{}", index + 1);
            output.err = output.err.replace(address, &name);
            if let Ok(text) = String::from_utf8(output.out.clone()) {
                output.out = text.replace(address, &name).into_bytes();
            }
        }
        output
    }

    pub(crate) async fn run(self) -> CommandOutput {
        let cli = Cli::try_parse_from(&self.words).expect("a valid command line");
        let (out, err) = (Sink::default(), Sink::default());
        let io = Io {
            out: if self.closed { Box::new(ClosedPipe) } else { Box::new(out.clone()) },
            err: Box::new(err.clone()),
            input: Box::new(std::io::Cursor::new(self.input)),
            out_is_tty: self.tty,
            out_is_file: false,
            err_is_tty: false,
            input_is_tty: false,
            env: self.env.into_iter().collect(),
            interrupt: self.interrupt,
            open_stored: None,
        };
        let exit = tombolo_commands::run(cli.command, Cli::command(), io).await;
        let (out, err) = (out.0.lock().clone(), err.0.lock().clone());
        CommandOutput { exit, out, err: String::from_utf8(err).expect("text") }
    }
}
