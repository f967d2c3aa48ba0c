//! Jobs: services whose tasks run to completion.

use std::time::Duration;

use skep_tests::swarm::{self, tasks};
use skep_tests::{Lab, wait_until};

/// The last line of a command's output.
fn last(output: &str) -> &str {
    output.lines().next_back().unwrap_or_default()
}

#[test]
fn cron_job_waits_for_its_schedule_unless_forced() {
    let lab = Lab::new(1).unwrap();
    let one = lab.node(1);
    swarm::init(one);
    let create = ["service", "create", "--mode", "cron", "--schedule"];
    let create_job = |items: &[&str]| one.skep(&[create.as_slice(), items].concat());
    create_job(&["0 3 * *", "--name", "bad", "busybox"])
        .fails_saying(1, &["invalid schedule", "such as \"0 3 * * *\""]);
    create_job(&["0 3 * * *", "--time-zone", "Mars/Olympus", "busybox"]).fails_saying(1, &["unknown time zone"]);

    let yearly = ["0 0 1 1 *", "--time-zone", "Europe/Berlin", "--overlap", "forbid", "--history", "2"];
    let output = create_job(&[yearly.as_slice(), &["--name", "yearly", "busybox", "true"]].concat()).ok();
    assert!(last(&output).starts_with("next run at ") && last(&output).contains("-12-31T23:00:00"), "{output}");
    assert_eq!(one.skep(&["service", "ls", "--format", "{{.Mode}} {{.Replicas}}"]).ok(), "cron 0/1 (0/1 completed)");
    assert!(tasks(one, "yearly").is_empty());
    one.skep(&["service", "update", "--force", "yearly"]).ok();
    let first = |text: &str| tasks(one, "yearly").first().is_some_and(|task| task.current.starts_with(text));
    wait_until(Duration::from_secs(60), "a forced run", || {
        first("Complete").then_some(()).ok_or_else(|| format!("{:?}", tasks(one, "yearly")))
    });
    let pretty = one.skep(&["service", "inspect", "--pretty", "yearly"]).ok();
    for items in ["0 0 1 1 * (Europe/Berlin)", "Overlap:\tforbid", "History:\t2", "Next Execution:", "\tcomplete"] {
        assert!(pretty.contains(items), "no {items:?} in:\n{pretty}");
    }
}

#[test]
fn job_runs_to_completion_and_reruns_on_update() {
    let lab = Lab::new(1).unwrap();
    let one = lab.node(1);
    swarm::init(one);
    let create = ["service", "create", "--restart-condition", "none", "--name"];
    let create_job = |items: &[&str]| one.skep(&[create.as_slice(), items].concat());
    let listed = |name: &str| {
        let format = "{{.Mode}} {{.Replicas}}";
        one.skep(&["service", "ls", "--filter", &format!("name={name}"), "--format", format]).ok()
    };

    let flags = ["--mode", "replicated-job", "--replicas", "3", "--max-concurrent", "2"];
    let output = create_job(&[["sum"].as_slice(), &flags, &["busybox", "sh", "-c", "echo done"]].concat()).ok();
    assert!(output.contains("job progress: 3 out of 3 complete"), "{output}");
    assert_eq!(last(&output), "job complete");
    assert_eq!(listed("sum"), "replicated job 0/2 (3/3 completed)");
    let done = tasks(one, "sum");
    assert_eq!(done.iter().map(|task| task.name.as_str()).collect::<Vec<_>>(), ["sum.1", "sum.2", "sum.3"]);
    assert!(done.iter().all(|task| task.desired == "Complete" && task.current.starts_with("Complete ")), "{done:?}");

    let planned = one.skep(&["service", "update", "--dry-run", "--label-add", "a=b", "sum"]);
    assert!(planned.code == 0 && planned.stderr.contains("sum is a job: it runs again"), "{planned}");
    assert_eq!(last(&one.skep(&["service", "update", "--force", "sum"]).ok()), "job complete");
    let after_update = tasks(one, "sum");
    let shut_down = after_update.iter().filter(|task| task.desired == "Shutdown").count();
    assert_eq!((after_update.len(), shut_down), (6, 3), "{after_update:?}");
    let iteration = "{{.JobStatus.JobIteration.Index}} {{.Spec.Mode.ReplicatedJob.TotalCompletions}}";
    assert_eq!(one.skep(&["service", "inspect", "--format", iteration, "sum"]).ok(), "1 3");
    let pretty = one.skep(&["service", "inspect", "--pretty", "sum"]).ok();
    for items in ["Service Mode:\tReplicated Job", "Max Concurrent:\t2", "Iteration:\t1", "Last Execution:"] {
        assert!(pretty.contains(items), "no {items:?} in:\n{pretty}");
    }
    one.skep(&["service", "update", "--update-delay", "1s", "sum"])
        .fails_saying(1, &["update and rollback configuration is not supported for jobs"]);
    assert_eq!(last(&one.skep(&["service", "scale", "sum=1"]).ok()), "job complete");
    assert_eq!(listed("sum"), "replicated job 0/2 (1/1 completed)");

    create_job(&["each", "--mode", "global-job", "busybox", "true"]).ok();
    assert_eq!(listed("each"), "global job 0/0 (1/1 completed)");
    let filtered = one.skep(&["service", "ls", "--filter", "mode=global-job", "--format", "{{.Name}}"]).ok();
    assert_eq!(filtered, "each");
    create_job(&["bad", "--mode", "replicated-job", "busybox", "false"])
        .fails_saying(1, &["the job failed: 1 out of 1 tasks did not complete"]);
    assert_eq!(listed("bad"), "replicated job 0/1 (0/1 completed)");
}
