//! Builds the `distlock` binary on demand, from this checkout or from a released commit.

use std::{
    env,
    fs::{self, File},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::LazyLock,
};

/// A released commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Release {
    /// Exclusive locks on SQLite, Redis, Postgres and etcd.
    First,
    /// Adds shared locks, Sentinel, Cluster, Redlock and ZooKeeper.
    Second,
    /// Adds MySQL, switching stores and plain Redis locks.
    Third,
    /// Adds the recorded offset of a move.
    Fourth,
    /// Adds version 4 of the Postgres schema, and the founder in a handover.
    Fifth,
    /// Adds record stores.
    Sixth,
    /// Stores the same formats as the sixth.
    Seventh,
    /// Stores the same formats as the sixth.
    Eighth,
    /// Stores the same formats as the sixth.
    Ninth,
}

impl Release {
    /// The releases to test, from this one on. Each takes a build, so this is only the newest
    /// unless `DISTLOCK_TEST_ALL_RELEASES` is set.
    pub fn and_later(self) -> impl Iterator<Item = Self> {
        let releases: &[Self] = match env::var_os("DISTLOCK_TEST_ALL_RELEASES") {
            Some(_) => &[
                Self::First,
                Self::Second,
                Self::Third,
                Self::Fourth,
                Self::Fifth,
                Self::Sixth,
                Self::Seventh,
                Self::Eighth,
                Self::Ninth,
            ],
            None => &[Self::Ninth],
        };
        releases.iter().copied().filter(move |it| *it >= self)
    }

    fn version(self) -> &'static str {
        match self {
            Self::First | Self::Second => "0.1.0",
            Self::Third => "0.1.1",
            Self::Fourth => "0.1.2",
            Self::Fifth => "0.1.3",
            Self::Sixth => "0.1.4",
            Self::Seventh => "0.1.5",
            Self::Eighth => "0.1.6",
            Self::Ninth => "0.1.7",
        }
    }

    fn commit(self) -> &'static str {
        match self {
            Self::First => "6172af1593c59ac52238a49d18ac1077bba5beac",
            Self::Second => "67e622631f1ab67b13fb61981e6fda6d889d6a46",
            Self::Third => "949bdafb44bdd74955195c0c74cd304c64f5e77d",
            Self::Fourth => "f3bfe24184a0bacef8d4c66d267f93651c9679dc",
            Self::Fifth => "8e643736b1622261bcf7b2026e8f6321503e34e5",
            Self::Sixth => "f64f179cce03dbc59a214b5e8323a3e3c4bc94d6",
            Self::Seventh => "9b3b2e179590a88395ab88480addebc252a91dca",
            Self::Eighth => "f32ecec4f2f282eab642019d1e10c06d9276cdbc",
            Self::Ninth => "e1fe02d158aecdc455de9300e02df70dd9bc7ddf",
        }
    }

    /// The name of the release's binary. It must be unique, because all releases share one target directory.
    fn program(self) -> String {
        format!("distlock-{}", &self.commit()[..7])
    }
}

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

/// Builds a release's `distlock` from the git history with every store, and returns its path.
///
/// # Panics
///
/// When the clone lacks the released commit, or the build fails.
pub fn released(release: Release) -> PathBuf {
    let directory = target().join("released");
    fs::create_dir_all(&directory).expect("a directory for the releases");
    // Other test processes may be building a release at the same time.
    let lock = File::create(directory.join("lock")).expect("a lock file");
    lock.lock().expect("the file lock is acquired");
    let program = release.program();
    let old = directory.join(&program);
    if !old.exists() {
        let new = directory.join("new");
        let _ = fs::remove_dir_all(&new);
        unpack(release, &new);
        fs::rename(&new, &old).expect("the sources of the release");
    }
    // Use the dependency versions that are already compiled.
    fs::copy(sources().join("Cargo.lock"), old.join("Cargo.lock")).expect("a lock file for cargo");
    build(&old, &["--bin", &program]).join(program)
}

fn unpack(release: Release, into: &Path) {
    let commit = release.commit();
    let git = |args: &[&str]| {
        let mut git = Command::new("git");
        git.args(args).arg(commit).current_dir(sources());
        git
    };
    let known = git(&["cat-file", "-e"]).stderr(Stdio::null()).status();
    assert!(
        known.is_ok_and(|status| status.success()),
        "the released commit {commit} is missing: this test needs a git clone with its whole \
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

    let (root, program) = (into.join("Cargo.toml"), into.join("lock-cli/Cargo.toml"));
    let name = format!("name = \"{}\"", release.program());
    replace(&program, "name = \"distlock\"", &name);
    // Cargo tells the packages of two workspaces in one target directory apart only by name, version
    // and relative path.
    let version = format!("[workspace.package]\nversion = \"{}", release.version());
    replace(&root, &version, &format!("{version}+{commit}"));
    // These sources never change, so an incremental build would only take time and space.
    let config = into.join(".cargo");
    fs::create_dir_all(&config).expect("a directory");
    fs::write(config.join("config.toml"), "build.incremental = false\n").expect("a file");
    if release == Release::First {
        // The other lock libraries need dependencies that are not in the lock file.
        replace(&root, "    \"integration-tests/peers\",\n", "");
    }
    reuse_dependencies(into);
}

/// Gives the dependencies of a release the features and profile that they have in this workspace, so that they are
/// not compiled again. Cargo unifies the features of all members, even of one that it does not build.
/// <https://doc.rust-lang.org/cargo/reference/resolver.html#features>
fn reuse_dependencies(release: &Path) {
    let (member, tests) = (release.join("unify"), env!("CARGO_MANIFEST_DIR"));
    fs::create_dir_all(member.join("src")).expect("a directory");
    fs::write(member.join("src/lib.rs"), "").expect("a file");
    let manifest = format!(
        "package = {{ name = \"unify\", edition = \"2024\" }}
         dependencies.integration-tests.path = {tests:?}
         dependencies.distlock = {{ path = {:?}, features = [\"config\", \"full\", \"mysql\", \"tls\"] }}",
        sources()
    );
    fs::write(member.join("Cargo.toml"), manifest).expect("a manifest");

    let root = release.join("Cargo.toml");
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

fn sources() -> PathBuf {
    let package = Path::new(env!("CARGO_MANIFEST_DIR"));
    package.parent().expect("a workspace").to_owned()
}

/// The target directory of the running test.
fn target() -> PathBuf {
    let test = env::current_exe().expect("the path of the test executable");
    // target/debug/deps/test
    test.ancestors()
        .nth(3)
        .expect("a target directory")
        .to_owned()
}
