//! Builds the `distlock` binary on demand, from this checkout or from an earlier commit.

use std::{
    env,
    fs::{self, File},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::LazyLock,
};

/// The released commit. Its documented programs keep working, and its processes can share a store with this version's.
pub const RELEASE: &str = "bb816fd4ab22a9760adda78294ef6c84ead40e95";

/// Builds `distlock` from this checkout with every store, and returns its path.
///
/// # Panics
///
/// When the build fails.
pub fn distlock() -> PathBuf {
    static PROGRAM: LazyLock<PathBuf> =
        LazyLock::new(|| build(&sources(), &["--bin", "distlock"]).join("distlock"));
    PROGRAM.clone()
}

/// Builds an example with every store, and returns its path.
///
/// # Panics
///
/// When the build fails.
pub fn example(name: &str) -> PathBuf {
    let built = build(&sources(), &["--example", name]);
    built.join("examples").join(name)
}

/// Builds `distlock` from a commit in the git history with every store, and returns its path.
///
/// # Panics
///
/// When the clone lacks the commit, or the build fails.
pub fn distlock_of(commit: &str) -> PathBuf {
    let directory = target().join("released");
    fs::create_dir_all(&directory).expect("a directory for the commits");
    // Other test processes may be building a commit at the same time.
    let lock = File::create(directory.join("lock")).expect("a lock file");
    lock.lock().expect("the file lock is acquired");
    // The name must be unique, because all commits share one target directory.
    let program = format!("distlock-{}", &commit[..7]);
    let old = directory.join(&program);
    if !old.exists() {
        let new = directory.join("new");
        let _ = fs::remove_dir_all(&new);
        unpack(commit, &new);
        adapt_manifests(commit, &program, &new);
        fs::rename(&new, &old).expect("the sources of the commit");
    }
    // Use the dependency versions that are already compiled.
    fs::copy(sources().join("Cargo.lock"), old.join("Cargo.lock")).expect("a lock file for cargo");
    build(&old, &["--bin", &program]).join(program)
}

/// Writes the files of a commit in the git history to a directory.
///
/// # Panics
///
/// When the clone lacks the commit.
pub fn unpack(commit: &str, into: &Path) {
    let git = |args: &[&str]| {
        let mut git = Command::new("git");
        git.args(args).arg(commit).current_dir(sources());
        git
    };
    let known = git(&["cat-file", "-e"]).stderr(Stdio::null()).status();
    assert!(
        known.is_ok_and(|status| status.success()),
        "the commit {commit} is missing: this test needs a git clone with its whole \
         history; `git fetch --unshallow` completes a shallow one"
    );
    fs::create_dir_all(into).expect("a directory");
    let mut archive = git(&["archive"])
        .stdout(Stdio::piped())
        .spawn()
        .expect("git");
    let mut tar = Command::new("tar");
    tar.arg("x")
        .current_dir(into)
        .stdin(archive.stdout.take().expect("stdout is piped"));
    assert!(tar.status().expect("tar").success());
    assert!(archive.wait().expect("git").success());
}

/// Returns the SQL that creates a version of the Postgres schema, from 1 to 4. The release has a step for each.
///
/// # Panics
///
/// When the clone lacks the release.
pub fn postgres_schema(version: usize) -> String {
    let file = format!("{RELEASE}:lock-postgres/sql/schema.sql");
    let mut git = Command::new("git");
    let output = git.args(["show", &file]).current_dir(sources()).output();
    let output = output.expect("git");
    assert!(output.status.success(), "{output:?}");
    let mut schema = String::from_utf8(output.stdout).expect("UTF-8");
    if let Some(next_step) = schema.find(&format!("\n-- Step {}", version + 1)) {
        schema.truncate(next_step);
    }
    schema
}

/// Lets an unpacked commit build as `program` in this workspace's target directory.
fn adapt_manifests(commit: &str, program: &str, into: &Path) {
    let (root, cli) = (into.join("Cargo.toml"), into.join("lock-cli/Cargo.toml"));
    replace(&cli, "name = \"distlock\"", &format!("name = {program:?}"));
    // Cargo tells the packages of two workspaces in one target directory apart only by name, version
    // and relative path.
    let manifest = fs::read_to_string(&root).expect("a manifest");
    let key = "[workspace.package]\nversion = \"";
    let (before, rest) = manifest.split_once(key).expect("a version");
    let rest = rest.replacen('"', &format!("+{commit}\""), 1);
    // The other lock libraries need dependencies that are not in the lock file.
    let before = before.replace("    \"integration-tests/peers\",\n", "");
    fs::write(&root, format!("{before}{key}{rest}")).expect("a manifest");
    // These sources never change, so an incremental build would only take time and space.
    let config = into.join(".cargo");
    fs::create_dir_all(&config).expect("a directory");
    fs::write(config.join("config.toml"), "build.incremental = false\n").expect("a file");
    reuse_dependencies(into);
}

/// Gives the dependencies of a commit the features and profile that they have in this workspace, so that they are
/// not compiled again. Cargo unifies the features of all members, even of one that it does not build.
/// <https://doc.rust-lang.org/cargo/reference/resolver.html#features>
fn reuse_dependencies(old: &Path) {
    let (member, tests) = (old.join("unify"), env!("CARGO_MANIFEST_DIR"));
    fs::create_dir_all(member.join("src")).expect("a directory");
    fs::write(member.join("src/lib.rs"), "").expect("a file");
    let manifest = format!(
        "package = {{ name = \"unify\", edition = \"2024\" }}
         dependencies.integration-tests.path = {tests:?}
         dependencies.distlock = {{ path = {:?}, features = [\"config\", \"full\", \"mysql\", \"tls\"] }}",
        sources()
    );
    fs::write(member.join("Cargo.toml"), manifest).expect("a manifest");

    let root = old.join("Cargo.toml");
    replace(&root, "members = [", "members = [\"unify\",");
    let profiles = |root: &Path| {
        let manifest = fs::read_to_string(root).expect("a manifest");
        manifest[manifest.find("\n[profile.").expect("a profile")..].to_owned()
    };
    let current = profiles(&sources().join("Cargo.toml"));
    replace(&root, &profiles(&root), &current);
}

fn replace(file: &Path, from: &str, to: &str) {
    let text = fs::read_to_string(file).expect("a manifest");
    assert!(text.contains(from), "{from} is not in {}", file.display());
    fs::write(file, text.replace(from, to)).expect("a manifest");
}

/// Builds one target of the workspace in `directory`, and returns the output directory.
///
/// Selecting all packages and one test gives the dependencies the same features as in a build of all tests, so cargo
/// reuses that build.
fn build(directory: &Path, one: &[&str]) -> PathBuf {
    let mut cargo = cargo();
    cargo.args(["build", "--quiet", "--workspace", "--all-features"]);
    cargo.args(["--test", "connect"]).args(one);
    cargo
        .arg("--target-dir")
        .arg(target())
        .current_dir(directory);
    assert!(
        cargo.status().expect("cargo").success(),
        "{one:?} does not compile"
    );
    target().join("debug")
}

/// Returns a cargo command without this package's environment variables. The build script of `ring` tracks them, so
/// they would cause a rebuild of everything that depends on `ring`.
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
    // Match this workspace's profile, so that other workspaces reuse its artifacts.
    let debug = "CARGO_PROFILE_DEV_DEBUG";
    cargo.env(debug, env::var_os(debug).unwrap_or_else(|| "0".into()));
    cargo
}

/// The root of this workspace.
///
/// # Panics
///
/// When this package is in no workspace.
pub fn sources() -> PathBuf {
    let package = Path::new(env!("CARGO_MANIFEST_DIR"));
    package.parent().expect("a workspace").to_owned()
}

/// The target directory of the running test.
fn target() -> PathBuf {
    let target = profile_directory().parent().map(Path::to_owned);
    target.expect("a target directory")
}

/// The directory of the running program's profile, such as `target/debug`, which all test programs share.
pub(crate) fn profile_directory() -> PathBuf {
    let program = env::current_exe().expect("the path of this program");
    // A test program is in a directory of its own, several levels below the one that Cargo locks.
    let mut directories = program.ancestors();
    let locked = directories.find(|it| it.join(".cargo-lock").exists());
    locked.expect("a program that Cargo has built").to_owned()
}
