//! Services whose idle connections have a time-out of their own.

use super::common::{ask, ask_in, ask_patiently, inside, on_a_host};
use super::{APP, TASKS, app, apply, connect, half_each, intent, leave_quietly, running, serve, spread};

#[test]
fn idle_connections_of_a_service_have_its_time_out() {
    on_a_host(|| {
        let (_machine, nodes, tasks) = running();
        let client = connect(&nodes[1], 3, &[(APP, app(10))]);
        let _servers = serve(&tasks);
        let rules = || {
            let sandboxes = ["ingress_sbox", "lb_app000000"].map(|name| nodes[0].net.paths().namespace(name));
            sandboxes.map(|sandbox| inside(&sandbox, "nft", &["list", "table", "ip", "skep"]))
        };
        for seconds in [600, 90] {
            for node in &nodes {
                let mut wanted = intent(&nodes, node, &TASKS);
                wanted.services.change(|_| true, |service| service.idle_seconds = Some(seconds));
                let report = node.run(|net| net.apply_node(&wanted)).unwrap();
                assert!(report.failures.is_empty(), "{report:?}");
                assert_eq!(node.run(|net| net.apply_node(&wanted)).unwrap().operations, 0);
            }
            for rules in rules() {
                assert!(rules.contains(&format!("ct timeout set \"idle-tcp-{seconds}\"")), "{rules}");
                assert!(rules.contains(&format!("unreplied : {seconds}, replied : {seconds}")), "{rules}");
                assert_eq!(rules.matches("ct timeout idle-").count(), 2, "{rules}");
            }
            ask_patiently(Some(&client.namespace), app(2), 80);
            assert_eq!(spread(6, || ask_in(&client.namespace, app(2), 80).unwrap()), half_each(6));
            for node in &nodes {
                ask_patiently(None, node.address, 8080);
                assert_eq!(spread(6, || ask(node.address, 8080).unwrap()), half_each(6));
            }
        }
        apply(&nodes, &TASKS);
        assert!(rules().iter().all(|rules| !rules.contains("timeout")));
        leave_quietly(&nodes);
    });
}
