//! `skep build` gives the image that BuildKit gives. The comparison with BuildKit itself is in `extended`.

use std::fs::{self, File};
use std::path::PathBuf;
use std::time::Duration;

use skep_test_support::tar_builder;
use skep_tests::api::Api;
use skep_tests::program::{run, start};
use skep_tests::{Finished, Lab};

/// For `git` and `ssh-agent`. The lab's nodes have no `PATH`.
const PATH: &str = "/usr/sbin:/usr/bin:/sbin:/bin";

/// A node and a build context. The image that it builds is called `made`.
struct Project {
    lab: Lab,
    context: PathBuf,
}

impl Project {
    fn new(files: &[(&str, &str)]) -> Self {
        let lab = Lab::new(1).unwrap();
        let project = Self { context: lab.directory().join("context"), lab };
        files.iter().for_each(|(name, text)| project.write(name, text));
        project
    }

    fn write(&self, name: &str, text: &str) {
        let path = self.context.join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    /// Runs `skep build` in the context, with the file `input` of the context as its standard input.
    fn build_from(&self, input: &str, arguments: &[&str]) -> Finished {
        let mut command = self.lab.node(1).command(&[&["build", "-t", "made"], arguments].concat());
        command.current_dir(&self.context).stdin(File::open(self.context.join(input)).unwrap());
        start(&mut command).unwrap().finish(Duration::from_secs(60)).unwrap()
    }

    fn build(&self, flags: &[&str]) -> Finished {
        self.build_from("Dockerfile", &[flags, &["."]].concat())
    }

    fn skep(&self, arguments: &[&str]) -> String {
        self.lab.node(1).skep(arguments).ok()
    }

    fn sh(&self, script: &str) -> String {
        self.skep(&[
            "run",
            "--rm",
            "--network=none",
            "--user=0",
            "--workdir=/",
            "--entrypoint=sh",
            "made",
            "-c",
            script,
        ])
    }

    fn inspect(&self, format: &str) -> String {
        self.skep(&["inspect", "--format", format, "made"])
    }

    /// Gives the local `busybox:latest` other content than the registry's: its `/etc/busybox-tag` says `1.28.3`.
    fn hide_registry_image(&self) {
        self.skep(&["pull", "-q", "busybox:1.28.3"]);
        self.skep(&["tag", "busybox:1.28.3", "busybox:latest"]);
    }
}

const READS_MOUNT: &str = "FROM busybox\nRUN --mount=source=version,target=/m cat /m /etc/busybox-tag >/read\n";

#[test]
fn build_reruns_a_step_exactly_when_its_mounted_file_has_changed() {
    let dockerfile =
        "FROM busybox\nWORKDIR /app\nRUN --mount=source=version,target=m cat m /proc/sys/kernel/random/uuid >/read\n";
    let project = Project::new(&[("Dockerfile", &dockerfile.replace("=m ", "=/app/m ")), ("version", "1\n")]);
    let read = || {
        project.build(&[]).ok();
        project.sh("cat /read")
    };
    assert!(read().starts_with("1\n"));
    project.write("version", "2\n");
    let second = read();
    assert!(second.starts_with("2\n"), "{second}");
    project.write("unrelated", "");
    project.write("Dockerfile", dockerfile);
    assert_eq!(read(), second);
}

#[test]
fn build_reruns_steps_that_mount_a_changed_stage_or_come_from_a_trigger() {
    let project = Project::new(&[]);
    for dockerfile in [
        "FROM scratch AS files\nCOPY version /\nFROM busybox\nRUN --mount=from=files,target=/m cp /m/version /read\n",
        "FROM busybox AS base\nONBUILD RUN --mount=source=version,target=/m cp /m /read\nFROM base\n",
    ] {
        project.write("Dockerfile", dockerfile);
        for version in ["1", "2"] {
            project.write("version", version);
            project.build(&[]).ok();
            assert_eq!(project.sh("cat /read"), version, "{dockerfile}");
        }
    }
}

#[test]
fn build_argument_that_changes_reaches_the_configuration() {
    let project = Project::new(&[("Dockerfile", "FROM busybox\nARG V\nENV VERSION=$V\nLABEL version=$V\n")]);
    for version in ["1", "2"] {
        project.build(&["--build-arg", &format!("V={version}")]).ok();
        assert_eq!(
            project.inspect("{{index .Config.Env 1}} {{.Config.Labels.version}}"),
            format!("VERSION={version} {version}")
        );
    }
}

#[test]
fn build_argument_is_inherited_by_stages_and_hides_an_earlier_variable() {
    let dockerfile =
        "FROM busybox AS base\nARG A=inherited\nENV B=image\nFROM base\nARG B=argument\nRUN echo $A $B >/read\n";
    let project = Project::new(&[("Dockerfile", dockerfile)]);
    project.build(&[]).ok();
    assert_eq!(project.sh("cat /read; echo x$A $B"), "inherited argument\nx image");
}

#[test]
fn build_mount_hides_ignored_files_and_does_not_write_to_the_context() {
    let dockerfile = "FROM busybox\nRUN --mount=source=src,target=/m,rw ls /m >/read && echo changed >/m/a\n";
    let project =
        Project::new(&[("Dockerfile", dockerfile), (".dockerignore", "src/key"), ("src/a", "a"), ("src/key", "")]);
    project.build(&[]).ok();
    assert_eq!(fs::read_to_string(project.context.join("src/a")).unwrap(), "a");
    assert_eq!(project.sh("cat /read"), "a");
}

#[test]
fn build_keeps_the_files_that_a_mount_covers() {
    let dockerfile =
        "FROM busybox\nUSER 70\nRUN --mount=type=cache,target=/usr --mount=type=tmpfs,target=/var/home true\n";
    let project = Project::new(&[("Dockerfile", dockerfile)]);
    project.build(&[]).ok();
    assert_eq!(project.sh("echo /usr/* /home/* /var/* /.skep*"), "/usr/bin /usr/sbin /home/someone /var/www /.skep*");
    assert_eq!(project.inspect("{{.Config.User}}"), "70");
}

#[test]
fn build_keeps_what_a_step_writes_to_a_volume_of_the_dockerfile_or_the_base_image() {
    let dockerfile = "FROM busybox\nVOLUME /data\nRUN mkdir -p /data && chown 70 /data && echo 1 >/data/seed\n";
    let project = Project::new(&[("Dockerfile", dockerfile)]);
    project.build(&[]).ok();
    assert_eq!(project.sh("stat -c %u /data; cat /data/seed"), "70\n1");
    project.write("Dockerfile", "FROM made\nRUN echo 2 >>/data/seed\n");
    project.build(&[]).ok();
    assert_eq!(project.sh("cat /data/seed"), "1\n2");
    assert_eq!(project.inspect("{{json .Config.Volumes}}"), r#"{"/data":{}}"#);
}

#[test]
fn build_prefers_local_images_wherever_they_are_named() {
    let project = Project::new(&[]);
    project.hide_registry_image();
    for (dockerfile, flag) in [
        ("ARG REG=docker.io/library\nARG BASE=${REG}/busybox\nFROM ${BASE}\nRUN cp /etc/busybox-tag /read", "--rm"),
        ("FROM nginx\nRUN --mount=from=busybox,target=/m cp /m/etc/busybox-tag /read", "--rm"),
        ("FROM nginx\nCOPY --from=other /etc/busybox-tag /read", "--build-context=other=docker-image://busybox"),
        ("FROM busybox AS Nginx\nFROM nginx\nRUN cp /etc/busybox-tag /read", "--rm"),
    ] {
        project.write("Dockerfile", dockerfile);
        project.build(&[flag]).ok();
        assert_eq!(project.sh("cat /read"), "1.28.3", "{dockerfile}");
    }
    project.write("Dockerfile", "FROM busybox");
    project.build(&["--pull"]).ok();
    assert_eq!(project.sh("cat /etc/busybox-tag"), "latest");
}

#[test]
fn build_reads_dockers_files_before_podmans_and_follows_wildcard_exceptions() {
    let project = Project::new(&[
        ("Dockerfile", "FROM busybox\nCOPY src /src\n"),
        ("Containerfile", "FROM busybox\n"),
        (".dockerignore", "src/*\n!src/**/*.txt\n"),
        (".containerignore", ""),
        ("src/key", ""),
        ("src/sub/key", ""),
        ("src/sub/a.txt", ""),
    ]);
    project.build(&[]).ok();
    assert_eq!(project.sh("find /src -type f"), "/src/sub/a.txt");
}

#[test]
fn build_configures_ports_shell_and_working_directory_as_docker_does() {
    let dockerfile =
        "FROM busybox\nEXPOSE 80-81/TCP\nSHELL [\"/bin/ash\", \"-ec\"]\nCMD a b\nUSER 70:71\nWORKDIR /app\n";
    let project = Project::new(&[("Dockerfile", dockerfile)]);
    project.build(&[]).ok();
    let config = project.inspect("{{json .Config.ExposedPorts}} {{json .Config.Cmd}}");
    assert_eq!(config, r#"{"80/tcp":{},"81/tcp":{}} ["/bin/ash","-ec","a b"]"#);
    assert_eq!(project.sh("stat -c %u:%g /app"), "70:71");
    project.write("Dockerfile", &format!("{dockerfile}RUN --mount=source=Dockerfile,target=/m mkdir modules\n"));
    project.build(&[]).ok();
    assert_eq!(project.sh("stat -c %u:%g /app"), "70:71");
}

#[test]
fn build_refuses_what_only_buildkit_does_and_names_it() {
    let project = Project::new(&[]);
    for dockerfile in ["# syntax=example.com/frontend\nFROM busybox\n", "FROM busybox\nRUN --security=insecure true\n"]
    {
        project.write("Dockerfile", dockerfile);
        project.build(&[]).fails_saying(1, &["does not support", "set BUILDKIT_HOST"]);
    }
    for (dockerfile, reason) in [
        ("FROM scratch AS a\nCOPY --from=b / /\nFROM a AS b\n", "circular dependency"),
        ("FROM scratch\nCOPY --from=7 / /\n", "invalid stage index 7"),
        ("ENV a=b\n", "must start with FROM"),
        ("FROM none\n", "manifest for none:latest not found"),
    ] {
        project.write("Dockerfile", dockerfile);
        project.build(&[]).fails_saying(1, &[reason]);
    }
    assert_eq!(project.skep(&["images", "-q", "made"]), "");
}

#[test]
fn build_copies_to_the_path_that_a_changed_argument_names() {
    let project = Project::new(&[("Dockerfile", "FROM busybox\nARG PHP\nCOPY a.ini /php/${PHP}/\n"), ("a.ini", "")]);
    for version in ["8.2", "8.3"] {
        project.build(&["--build-arg", &format!("PHP={version}")]).ok();
        assert_eq!(project.sh("find /php -type f"), format!("/php/{version}/a.ini"));
    }
}

#[test]
fn build_secret_and_mount_points_leave_no_trace() {
    let dockerfile = "FROM busybox\nUSER 1000\nRUN --mount=type=cache,target=/home/app/.cache/pip,uid=1000 \
        --mount=type=secret,id=TOKEN,required,uid=1000 --mount=type=secret,id=TOKEN,env=VALUE \
        echo $(wc -c </run/secrets/TOKEN) ${#VALUE} >/tmp/lengths\n";
    let project = Project::new(&[("Dockerfile", dockerfile), ("token", "swordfish-4711")]);
    project.build(&[]).fails_saying(1, &["TOKEN"]);
    let unset = project.build(&["--secret", "id=TOKEN,env=UNSET"]);
    unset.fails_saying(1, &["variable UNSET of build secret TOKEN is not set"]);
    let mut build = project.lab.node(1).command(&["build", "-t", "made", "--secret", "id=TOKEN,source=token", "."]);
    run(build.current_dir(&project.context).env("TOKEN", "other")).unwrap().ok();
    assert_eq!(project.sh("cat /tmp/lengths; echo /home/app* /run/secrets*"), "14 14\n/home/app* /run/secrets*");
    let mut grep = std::process::Command::new("grep");
    let found = run(grep.args(["-rl", "-Dskip", "swordfish-4711"]).arg(&project.lab.node(1).root)).unwrap();
    assert_eq!((found.code, found.stdout.as_str()), (1, ""), "{found}");
}

#[test]
fn build_reads_current_dockerfile_syntax() {
    let dockerfile = "# syntax=docker/dockerfile:1.7-labs\nFROM busybox\nARG V=1.2.3\nENV MINOR=${V%.*}\n\
        RUN --network=none <<END\nmkdir /app\necho $MINOR >/app/minor\nEND\n\
        COPY --link --chmod=u+x,go-r package.json .npmrc* yarn.lock* /app/\n\
        COPY --parents --exclude=**/*.md src/./*/ /app/\nADD --chown=7:8 files.tar /app/\nHEALTHCHECK --start-interval=2s CMD true\n";
    let files = ["package.json", ".npmrc", "src/a/a.js", "src/a/a.md"].map(|name| (name, ""));
    let project = Project::new(&[&files[..], &[("Dockerfile", dockerfile), (".dockerignore", ".npmrc")]].concat());
    fs::write(project.context.join("files.tar"), tar_builder::Builder::default().file("unpacked", "").end()).unwrap();
    project.build(&[]).ok();
    assert_eq!(project.sh("cd /app; echo $(find . -type f | sort)"), "./a/a.js ./minor ./package.json ./unpacked");
    assert_eq!(project.sh("cd /app; cat minor; stat -c %a package.json; stat -c %u:%g unpacked"), "1.2\n700\n7:8");
    assert_eq!(project.inspect("{{json .Config.Healthcheck.StartInterval}}"), "2000000000");
}

#[test]
fn build_error_has_the_file_the_line_and_the_last_output() {
    let project = Project::new(&[("Dockerfile", "FROM busybox\n\nRUN echo no $((6 * 7)) >&2; exit 3\n")]);
    project.build(&["--quiet"]).fails_saying(1, &["Dockerfile:3", "no 42", "non-zero code: 3"]);
    assert_eq!(project.skep(&["ps", "-aq"]) + &project.skep(&["images", "-q", "made"]), "");
}

#[test]
fn build_runs_independent_stages_at_once() {
    let waits_for = |own: &str, other: &str| {
        format!(
            "FROM busybox AS {own}\nRUN --mount=type=cache,target=/c touch /c/{own} /{own}; until [ -e /c/{other} ]; do sleep 0.1; done\n"
        )
    };
    let dockerfile = waits_for("a", "b") + &waits_for("b", "a") + "FROM a\nCOPY --from=b /b /\n";
    let project = Project::new(&[("Dockerfile", &dockerfile)]);
    project.build(&[]).ok();
    assert_eq!(project.sh("echo /?"), "/a /b");
}

#[test]
fn build_cache_mount_is_counted_and_pruned() {
    let dockerfile =
        "FROM busybox\nARG N\nRUN --mount=type=cache,target=/c head -c 3000000 /dev/zero >/c/$N; ls /c >/seen\n";
    let project = Project::new(&[("Dockerfile", dockerfile)]);
    let seen = |number: u8| {
        project.build(&["--build-arg", &format!("N={number}")]).ok();
        project.sh("cat /seen")
    };
    assert_eq!([seen(1), seen(2)], ["1", "1\n2"]);
    // The cache or the second image has every layer of the first.
    assert!(project.skep(&["image", "prune", "-f"]).ends_with("Total reclaimed space: 0B"));
    let usage = project.skep(&["system", "df", "--format", "{{.Type}} {{.Size}}"]);
    assert!(usage.ends_with("MB") && !usage.contains("Build Cache 0"), "{usage}");
    project.skep(&["builder", "prune", "-af"]);
    assert_eq!(project.sh("cat /seen"), "1\n2");
    assert_eq!(seen(3), "3");
}

#[test]
fn builds_and_prunes_at_the_same_time_give_whole_images() {
    let dockerfile =
        "FROM busybox\nCOPY a /\nRUN cp /a /b\nARG N\nRUN --mount=type=cache,target=/c echo $N >/c/$N; cp /c/$N /n\n";
    let project = Project::new(&[("Dockerfile", dockerfile), ("a", "a\n")]);
    std::thread::scope(|scope| {
        let project = &project;
        let builds = [1, 2, 3].map(|number| {
            scope.spawn(move || {
                let tag = format!("made:{number}");
                project.build(&["-t", &tag, "--build-arg", &format!("N={number}")]).ok();
                assert_eq!(
                    project.skep(&["run", "--rm", "--network=none", &tag, "cat", "/b", "/n"]),
                    format!("a\n{number}")
                );
            })
        });
        while !builds.iter().all(std::thread::ScopedJoinHandle::is_finished) {
            project.skep(&["builder", "prune", "-af"]);
        }
    });
}

#[test]
fn build_from_standard_input_uses_local_images_and_current_files() {
    let project = Project::new(&[("input", "FROM busybox\nRUN cp /etc/busybox-tag /read\n")]);
    project.hide_registry_image();
    project.build_from("input", &["-"]).ok();
    assert_eq!(project.sh("cat /read"), "1.28.3");
    project.write("input", READS_MOUNT);
    project.write("version", "1\n");
    project.build_from("input", &["-f", "-", "."]).ok();
    assert_eq!(project.sh("cat /read"), "1\n1.28.3");
    let archive = tar_builder::Builder::default().file("Dockerfile", READS_MOUNT).file("version", "2\n").end();
    fs::write(project.context.join("input"), archive).unwrap();
    project.build_from("input", &["-"]).ok();
    assert_eq!(project.sh("cat /read"), "2\n1.28.3");
}

#[test]
fn api_build_uses_local_images_and_current_files() {
    let project = Project::new(&[("Dockerfile", READS_MOUNT)]);
    project.hide_registry_image();
    let api = Api::serve(project.lab.node(1), "builds").unwrap();
    for version in ["1\n", "2\n"] {
        project.write("version", version);
        let mut build = api.command(&Api::clients()[0]);
        run(build.env("DOCKER_BUILDKIT", "0").args(["build", "-t", "made"]).arg(&project.context)).unwrap().ok();
        assert_eq!(project.sh("cat /read"), format!("{version}1.28.3"));
    }
}

/// Only in `make test-all`.
mod extended {
    use skep_tests::api::{client, newest, script};
    use skep_tests::dockerd::Dockerd;

    use super::*;

    /// `SKEP_TEST_SEED=1-1000` builds a random Dockerfile for each seed instead. `SKEP_TEST_FEATURES` builds each feature that it matches
    /// alone.
    #[test]
    fn generated_dockerfiles_give_the_same_images_as_with_buildkit() {
        let lab = Lab::new(1).unwrap();
        let node = lab.node(1);
        let options = ["--bridge=none", "--iptables=false", "--userland-proxy=false"];
        let daemon =
            Dockerd::start_program(&client("builders/usr/sbin/dockerd").unwrap(), &lab, node, &options).unwrap();
        let mut python = node.namespace.command();
        python.args(["/usr/bin/python3", "-B"]).arg(script("builds/compare.py"));
        python.arg("--work").arg(lab.directory().join("builds")).arg("--buildx").arg(newest("docker-buildx"));
        python.args(["--docker", &daemon.address(), "--registry", &lab.registry.address.to_string()]);
        for (variable, flag) in [("SKEP_TEST_SEED", "--seeds"), ("SKEP_TEST_FEATURES", "--only")] {
            python.args(std::env::var(variable).map(|value| format!("{flag}={value}")));
        }
        python.arg("--");
        let mut command = node.command_by(python, &[]);
        println!("{}", start(command.env("PATH", PATH)).unwrap().finish(Duration::from_secs(2 * 3600)).unwrap().ok());
    }
}
