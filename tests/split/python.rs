//! The Python client of release 0.3.

use std::path::Path;

use tombolo_testing::Invocation;

/// Runs a script of this folder with that client, which it unpacks into `files`.
pub(super) async fn released_python(script: &str, files: &Path) -> Invocation {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let archive =
        Invocation::of("git").dir(root).words("archive d7e28713:clients/python/src").await;
    archive.succeeds();
    Invocation::of("tar").arg("x").dir(files).input(&archive.bytes).await.succeeds();
    let tools = Path::new(env!("CARGO_TARGET_TMPDIR")).with_file_name("tools");
    let python = Invocation::of(tools.join("pytest/bin/python")).env("PYTHONPATH", files);
    python.arg(root.join("tests/split").join(script))
}
