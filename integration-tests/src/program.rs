//! The program `distlock`, built by cargo when it is not there yet: the one of these sources, and
//! the one of version 0.1.

use std::{
    env,
    fs::{self, File},
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

/// The commit that is version 0.1.
const RELEASED: &str = "6172af1593c59ac52238a49d18ac1077bba5beac";

/// The program of these sources, with every store.
///
/// # Panics
///
/// When it does not compile.
pub fn distlock() -> PathBuf {
    build(&sources(), &["--bin", "distlock"]).join("distlock")
}

/// One of the examples, with every store.
///
/// # Panics
///
/// When it does not compile.
pub fn example(name: &str) -> PathBuf {
    let built = build(&sources(), &["--example", name]);
    built.join("examples").join(name)
}

/// The program of version 0.1, with every store, from the project's own history.
///
/// # Panics
///
/// When this is no clone that has that version, or it does not compile.
pub fn released() -> PathBuf {
    let folder = target().join("released");
    fs::create_dir_all(&folder).expect("a folder for version 0.1");
    // Tests run at the same time, each in its own process.
    let lock = File::create(folder.join("lock")).expect("a lock file");
    lock.lock().expect("a lock on it");
    let old = folder.join(RELEASED);
    if !old.exists() {
        let new = folder.join("new");
        let _ = fs::remove_dir_all(&new);
        unpack(&new);
        fs::rename(&new, &old).expect("sources of version 0.1");
    }
    // The versions that are compiled already.
    fs::copy(sources().join("Cargo.lock"), old.join("Cargo.lock")).expect("a lock file for cargo");
    build(&old, &["--bin", "distlock-0-1"]).join("distlock-0-1")
}

fn unpack(into: &Path) {
    let git = |args: &[&str]| {
        let mut git = Command::new("git");
        git.args(args).arg(RELEASED).current_dir(sources());
        git
    };
    let known = git(&["cat-file", "-e"]).stderr(Stdio::null()).status();
    assert!(
        known.is_ok_and(|status| status.success()),
        "version 0.1, commit {RELEASED}, is not here: this test needs a git clone with its whole \
         history; `git fetch --unshallow` completes a shallow one"
    );
    fs::create_dir_all(into).expect("a folder");
    let mut archive = git(&["archive"])
        .stdout(Stdio::piped())
        .spawn()
        .expect("git");
    let mut tar = Command::new("tar");
    tar.arg("x")
        .current_dir(into)
        .stdin(archive.stdout.take().expect("its output"));
    assert!(tar.status().expect("tar").success());
    assert!(archive.wait().expect("git").success());

    // Another name, since both programs are put into one folder. Another version, since cargo tells
    // packages of two workspaces in one target folder apart by name, version and place in the
    // workspace alone. And without the libraries of others, which need versions of their own.
    let (root, program) = (into.join("Cargo.toml"), into.join("lock-cli/Cargo.toml"));
    replace(&program, "name = \"distlock\"", "name = \"distlock-0-1\"");
    let version = "[workspace.package]\nversion = \"0.1.0";
    replace(&root, version, &format!("{version}+released"));
    replace(&root, "    \"integration-tests/peers\",\n", "");
}

fn replace(file: &Path, from: &str, to: &str) {
    let text = fs::read_to_string(file).expect("a manifest");
    assert!(text.contains(from), "{from} is not in {}", file.display());
    fs::write(file, text.replace(from, to)).expect("a manifest");
}

/// Has cargo build one target of the workspace in `folder`, and returns where its programs are.
///
/// All packages and one test are named, since cargo then compiles the dependencies with the features
/// that they have in a build of all tests: what that has compiled is used.
fn build(folder: &Path, one: &[&str]) -> PathBuf {
    let mut cargo = cargo();
    cargo.args(["build", "--quiet", "--workspace", "--all-features"]);
    cargo.args(["--test", "connect"]).args(one);
    cargo.arg("--target-dir").arg(target()).current_dir(folder);
    assert!(
        cargo.status().expect("cargo").success(),
        "{one:?} does not compile"
    );
    target().join("debug")
}

/// A cargo that knows nothing of the package of this test: the build script of `ring` looks at that, and
/// all that needs `ring` would be compiled again.
pub fn cargo() -> Command {
    let mut cargo = Command::new(env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    for (name, _) in env::vars_os() {
        let of_package = ["CARGO_MANIFEST_", "CARGO_PKG_", "CARGO_BIN_", "OUT_DIR"];
        if name
            .to_str()
            .is_some_and(|name| of_package.iter().any(|start| name.starts_with(start)))
        {
            cargo.env_remove(name);
        }
    }
    // As in this workspace's profile, so that other workspaces use what is compiled.
    let debug = "CARGO_PROFILE_DEV_DEBUG";
    cargo.env(debug, env::var_os(debug).unwrap_or_else(|| "0".into()));
    cargo
}

fn sources() -> PathBuf {
    let package = Path::new(env!("CARGO_MANIFEST_DIR"));
    package.parent().expect("a workspace").to_owned()
}

/// Where cargo has put the test that runs.
fn target() -> PathBuf {
    let test = env::current_exe().expect("a path of this test");
    // target/debug/deps/test
    test.ancestors().nth(3).expect("a target folder").to_owned()
}
