//! OpenTofu and Ansible compare what they read back with what they asked for: their second run must change nothing.

/// Only in `make test-all`.
mod extended {
    use std::fs;

    use skep_tests::api::{Api, client, finish, newest, script};
    use skep_tests::{Lab, swarm};

    fn serve() -> (Lab, Api) {
        let lab = Lab::new(1).unwrap();
        swarm::init(lab.node(1));
        let api = Api::serve(lab.node(1), "provisioner").unwrap();
        api.docker(&["pull", "busybox"]).ok();
        (lab, api)
    }

    #[test]
    fn the_second_plan_of_opentofu_is_empty() {
        let (_lab, api) = serve();
        fs::copy(script("main.tf"), api.home.join("main.tf")).unwrap();
        let plugins = format!("-plugin-dir={}", client("conda/plugins").unwrap().display());
        for cli_args in [
            &["init", &plugins][..],
            &["apply", "-auto-approve"],
            &["plan", "-detailed-exitcode"],
            &["destroy", "-auto-approve"],
        ] {
            finish(api.command(newest("tofu")).args(cli_args).arg("-no-color").current_dir(&api.home)).ok();
        }
    }

    #[test]
    fn the_second_run_of_ansible_changes_nothing() {
        let (_lab, api) = serve();
        let python = format!("ansible_python_interpreter={}", newest("python").display());
        let run = || {
            let mut command = api.command(newest("ansible-playbook"));
            command.args(["--diff", "-c", "local", "-i", "localhost,", "-e", &python]).arg(script("playbook.yaml"));
            finish(command.env("PYTHONPATH", client("python").unwrap())).ok()
        };
        assert!(run().contains("changed=4"));
        let second = run();
        assert!(second.contains("changed=0"), "{second}");
    }
}
