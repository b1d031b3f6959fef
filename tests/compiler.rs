//! `scripts/lib/c++`, the compiler wrapper that compiles RocksDB in cached unity builds.

use std::path::Path;
use std::process::{Command, Output};
use tempfile::TempDir;

/// A crate with the layout of librocksdb-sys and 26 files, which make four unity builds.
struct Library {
    dir: TempDir,
}

impl Library {
    /// File N contains the code that `prefix(N)` returns, and the function `int fN()`.
    fn new(prefix: impl Fn(usize) -> String) -> Self {
        let dir = TempDir::new().expect("a directory");
        std::fs::create_dir(dir.path().join("rocksdb")).expect("created");
        let write = |name: &str, text: String| {
            std::fs::write(dir.path().join(name), text).expect("write file");
        };
        for file in 0..26 {
            let text = format!("{}\nint f{file}() {{ return {file}; }}\n", prefix(file));
            write(&format!("rocksdb/f{file}.cc"), text);
        }
        let names: Vec<String> = (0..26).map(|file| format!("f{file}.cc")).collect();
        write("rocksdb_lib_sources.txt", names.join("\n"));
        Self { dir }
    }

    fn path(&self) -> &Path {
        self.dir.path()
    }

    fn compile(&self, arguments: &[&str]) -> Output {
        let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("scripts/lib/c++");
        let mut command = Command::new(script);
        command.current_dir(self.path()).env("XDG_CACHE_HOME", self.path().join("cache"));
        command.args(arguments).output().expect("the script runs")
    }

    /// Compiles every file as cargo would, runs the program, and returns the sum of all functions.
    fn build_and_run(&self) -> i32 {
        let objects: Vec<String> = (0..26).map(|file| format!("f{file}.o")).collect();
        for (file, object) in objects.iter().enumerate() {
            let source = format!("rocksdb/f{file}.cc");
            let compiled = self.compile(&["-I", "rocksdb/", "-o", object, "-c", &source]);
            assert!(compiled.status.success(), "{source}: {compiled:?}");
        }
        let calls: Vec<String> = (0..26).map(|file| format!("f{file}()")).collect();
        let declared: Vec<String> = (0..26).map(|file| format!("int f{file}();")).collect();
        let main = format!("{}\nint main() {{ return {}; }}", declared.join("\n"), calls.join("+"));
        std::fs::write(self.path().join("main.cc"), main).expect("write file");
        let mut link = vec!["main.cc", "-o", "main"];
        link.extend(objects.iter().map(String::as_str));
        let linked = self.compile(&link);
        assert!(linked.status.success(), "{linked:?}");
        let status = Command::new(self.path().join("main")).status().expect("the program runs");
        status.code().expect("an exit code")
    }

    /// The numbers of unity builds and logs in the cache.
    fn cached(&self) -> (usize, usize) {
        let folder =
            self.path().join("cache/tombolo/rocksdb").join(self.path().file_name().expect("named"));
        let entries = folder.read_dir().expect("a cache").map(|it| it.expect("a file").path());
        let (logs, unity_builds): (Vec<_>, Vec<_>) =
            entries.partition(|path| path.extension().is_some_and(|it| it == "log"));
        (unity_builds.len(), logs.len())
    }
}

const SUM: i32 = (25 * 26 / 2) % 256;

mod real_time {
    use super::*;

    #[test]
    fn files_are_compiled_in_unity_builds_that_are_cached() {
        let library = Library::new(|_| String::new());

        assert_eq!(library.build_and_run(), SUM);
        assert_eq!(library.cached(), (4, 0));

        // Only the unity build of a changed file is compiled again.
        std::fs::write(library.path().join("rocksdb/f1.cc"), "int f1() { return 2; }")
            .expect("write file");
        assert_eq!(library.build_and_run(), SUM + 1);
        assert_eq!(library.cached(), (5, 0));
    }

    #[test]
    fn files_with_conflicting_names_are_compiled_one_by_one() {
        let library = Library::new(|file| format!("static int helper() {{ return {file}; }}"));

        assert_eq!(library.build_and_run(), SUM);
        assert_eq!(library.cached(), (4, 4));
    }

    #[test]
    fn an_error_in_a_file_is_reported() {
        let library =
            Library::new(|file| if file == 3 { "no code".to_owned() } else { String::new() });

        let compiled = library.compile(&["-I", "rocksdb/", "-o", "f0.o", "-c", "rocksdb/f0.cc"]);

        assert!(!compiled.status.success());
        let stderr = String::from_utf8_lossy(&compiled.stderr);
        assert!(stderr.contains("rocksdb/f3.cc"), "{stderr}");
    }
}
