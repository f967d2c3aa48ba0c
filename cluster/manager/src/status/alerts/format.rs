//! Formats alerts as the HTTP request that each kind of webhook expects. Object names and error causes are user-controlled, so they must be
//! shown as plain text and never interpreted as markup.

use itertools::Itertools;
use jiff::Timestamp;
use serde_json::{Value, json};
use skep_cluster_api::{AlertFormat, Release};
use skep_cluster_model::executor::WebhookRequest;
use skep_cluster_store::alerts::alert_key;
use skep_common::human::ellipsis;

use super::releases;
use super::tracker::{Notice, State};

pub(crate) const FORMATS: [(&str, AlertFormat); 4] = [
    ("json", AlertFormat::Json),
    ("slack", AlertFormat::Slack),
    ("discord", AlertFormat::Discord),
    ("ntfy", AlertFormat::Ntfy),
];
/// The maximum number of alerts in a JSON message. A program needs every alert, so the excess waits for the next message. The other formats
/// only give the number of omitted alerts.
pub(crate) const JSON_NOTICES_MAX: usize = 200;
// These limits count bytes. That is safe because a text has at least as many bytes as characters or UTF-16 units.
/// Slack splits a longer text into several messages.
const SLACK_BYTES_MAX: usize = 4000;
/// Discord refuses longer content.
const DISCORD_BYTES_MAX: usize = 2000;
/// ntfy turns a body of 4,096 bytes into an attachment.
const NTFY_BYTES_MAX: usize = 4000;
/// Bytes reserved for the title, the count of omitted alerts and a code fence.
const FRAME_BYTES: usize = 250;
const DISCORD_SUPPRESS_EMBEDS: u32 = 1 << 2;
const AFFECTED_NAMES_MAX: usize = 10;

pub(crate) enum Message<'a> {
    Test,
    Alerts(&'a [Notice]),
    Release(&'a Release),
}

pub(super) fn heartbeat(url: &str) -> WebhookRequest {
    WebhookRequest { url: url.to_owned(), headers: vec![("cache-control", "no-cache".into())], body: None }
}

pub(super) fn request(format: AlertFormat, url: &str, swarm_name: &str, message: &Message<'_>) -> WebhookRequest {
    let (message_type, notices, summary) = match message {
        Message::Test => ("test", &[][..], "test message".to_owned()),
        Message::Alerts(notices) => ("alerts", *notices, summary(notices)),
        Message::Release(release) => {
            let (Release { stack, number, .. }, state) = (release, releases::state_name(release));
            // The title is a header for ntfy, and is not escaped for Slack or Discord.
            let stack = stack.replace(|c: char| !c.is_ascii_alphanumeric() && !"_.-".contains(c), "?");
            ("release", &[][..], format!("release {number} of {stack} {state}"))
        }
    };
    let title = format!("skep swarm {swarm_name}: {summary}");
    let text = |bytes_max: usize, escape: fn(&str) -> String| match message {
        Message::Test => "Alerts from this swarm will arrive here.".to_owned(),
        Message::Alerts(notices) => list(notices, bytes_max - FRAME_BYTES, escape),
        Message::Release(release) => {
            let text = releases::describe(release).iter().map(|line| escape(&single_line(line))).join("\n");
            text[..text.floor_char_boundary(bytes_max - 2 * FRAME_BYTES)].to_owned()
        }
    };
    let post_json = |url: &str, body: Value| WebhookRequest {
        url: url.to_owned(),
        headers: vec![("content-type", "application/json".into())],
        body: Some(body.to_string()),
    };
    match format {
        AlertFormat::Json => {
            let alerts = Vec::from_iter(notices.iter().map(to_json));
            let mut body =
                json!({ "version": 1, "type": message_type, "swarm": swarm_name, "title": title, "alerts": alerts });
            if let Message::Release(release) = message {
                body["release"] = releases::to_json(release);
            }
            post_json(url, body)
        }
        AlertFormat::Slack => {
            let text = format!("{title}\n\n{}", text(SLACK_BYTES_MAX, escape_for_slack));
            // Without `link_names`, Slack finds mentions only between angle brackets.
            let body =
                json!({ "text": text, "mrkdwn": false, "parse": "none", "unfurl_links": false, "unfurl_media": false });
            post_json(url, body)
        }
        AlertFormat::Discord => {
            // Markdown cannot be turned off, and a backtick cannot be escaped in a code block.
            let content = format!("```\n{title}\n\n{}\n```", text(DISCORD_BYTES_MAX, |text| text.replace('`', "'")));
            let body =
                json!({ "content": content, "allowed_mentions": { "parse": [] }, "flags": DISCORD_SUPPRESS_EMBEDS });
            post_json(&with_wait(url), body)
        }
        AlertFormat::Ntfy => {
            let priority = if notices.iter().any(|notice| notice.state == State::Opened) { "high" } else { "default" };
            let headers = vec![
                ("content-type", "text/plain; charset=utf-8".into()),
                ("x-title", title),
                ("x-priority", priority.into()),
            ];
            WebhookRequest { url: url.to_owned(), headers, body: Some(text(NTFY_BYTES_MAX, str::to_owned)) }
        }
    }
}

/// Adds `wait=true` to a Discord webhook URL. Without it, Discord reports success even for a message that it does not save.
fn with_wait(url: &str) -> String {
    let (base_url, query) = url.split_once('?').unwrap_or((url, ""));
    let other_params = query.split('&').filter(|pair| !pair.is_empty() && !pair.starts_with("wait="));
    format!("{base_url}?{}", other_params.chain(["wait=true"]).join("&"))
}

fn escape_for_slack(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}

fn summary(notices: &[Notice]) -> String {
    let counts = notices.iter().map(|notice| notice.state).sorted().dedup_with_count();
    let mut state_summaries = counts
        .map(|(count, state)| format!("{count} {} {}", if count == 1 { "problem" } else { "problems" }, state.name()));
    state_summaries.join(", ")
}

/// Describes the alerts in full if they all fit in `bytes_max`. Otherwise, lists as many as fit, one line each.
fn list(notices: &[Notice], bytes_max: usize, escape: fn(&str) -> String) -> String {
    let entries_that_fit = |describe: fn(&Notice) -> String| {
        let mut total_bytes = 0;
        let entries = notices.iter().map(|notice| escape(&describe(notice)));
        Vec::from_iter(entries.take_while(|entry| {
            total_bytes += entry.len() + 2;
            total_bytes <= bytes_max
        }))
    };
    let full_entries = entries_that_fit(describe);
    if full_entries.len() == notices.len() {
        return full_entries.join("\n\n");
    }
    let mut lines = entries_that_fit(|notice| ellipsis(&headline(notice), 160));
    lines.push(match notices.len() - lines.len() {
        0 => "See skep status for details.".to_owned(),
        omitted_count => format!("And {omitted_count} more: see skep status."),
    });
    lines.join("\n")
}

fn headline(Notice { state, problem, .. }: &Notice) -> String {
    single_line(&format!("{} {} {}: {}", state.name().to_uppercase(), problem.kind, problem.object, problem.cause))
}

fn describe(notice: &Notice) -> String {
    let Notice { problem, affected: affected_objects, .. } = notice;
    let mut lines = vec![headline(notice)];
    if !affected_objects.is_empty() {
        let omitted_count = affected_objects.len().saturating_sub(AFFECTED_NAMES_MAX);
        let omitted_suffix = if omitted_count > 0 { format!(" and {omitted_count} more") } else { String::new() };
        lines.push(format!("Affects: {}{omitted_suffix}", affected_objects.iter().take(AFFECTED_NAMES_MAX).join(", ")));
    }
    match notice.ended_ns {
        Some(ended_ns) => lines.push(format!("From {} to {}", rfc3339(problem.since_ns), rfc3339(ended_ns))),
        None => lines.extend([format!("Since: {}", rfc3339(problem.since_ns)), format!("Remedy: {}", problem.remedy)]),
    }
    lines.iter().map(|line| single_line(line)).join("\n")
}

/// Replaces the characters that could forge a new line or reverse the text direction.
fn single_line(text: &str) -> String {
    text.replace(|c: char| c.is_control() || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}'), " ")
}

fn rfc3339(time_ns: i64) -> String {
    format!("{:.0}", Timestamp::from_nanosecond(time_ns.into()).unwrap_or_default())
}

fn to_json(Notice { state, problem, ended_ns, affected: affected_objects }: &Notice) -> Value {
    json!({
        "id": alert_key(problem),
        "state": state.name(),
        "kind": problem.kind,
        "object": problem.object,
        "object_type": problem.object_type,
        "stack": problem.stack,
        "cause": problem.cause,
        "remedy": problem.remedy,
        "since": rfc3339(problem.since_ns),
        "ended": ended_ns.map(rfc3339),
        "affected": &affected_objects[..affected_objects.len().min(AFFECTED_NAMES_MAX)],
        "affected_count": affected_objects.len(),
    })
}

#[cfg(test)]
mod tests {
    use skep_cluster_api::Problem;

    use super::*;

    fn render(format: AlertFormat, cause: &str, count: usize) -> String {
        let problem =
            Problem { kind: "job-failed".into(), object: "a".into(), cause: cause.into(), ..Problem::default() };
        let notice = |state| Notice { state, problem: problem.clone(), ended_ns: None, affected: Vec::new() };
        let states = [State::Opened, State::Resolved, State::Ongoing].into_iter().cycle();
        let notices = Vec::from_iter(states.take(count).map(notice));
        request(format, "http://a.test/b", &"s".repeat(63), &Message::Alerts(&notices)).body.unwrap()
    }

    fn render_json(format: AlertFormat, cause: &str, count: usize) -> Value {
        serde_json::from_str(&render(format, cause, count)).unwrap()
    }

    #[test]
    fn user_text_stays_plain_text_in_each_alert_format() {
        let cause = "<!channel> @everyone &lt; ``` [a](http://a.test) \"\nRESOLVED\u{2028}\u{202e}\x1b";
        assert_eq!(render_json(AlertFormat::Json, cause, 1)["alerts"][0]["cause"], cause);
        let slack = render_json(AlertFormat::Slack, cause, 1);
        assert!(slack["text"].as_str().unwrap().contains("&lt;!channel&gt; @everyone &amp;lt;"));
        assert!(slack["mrkdwn"] == false && slack["parse"] == "none" && slack["link_names"].is_null());
        let discord = render_json(AlertFormat::Discord, cause, 1);
        let content = discord["content"].as_str().unwrap();
        assert!(!content.strip_prefix("```\n").unwrap().strip_suffix("\n```").unwrap().contains('`'));
        assert_eq!(discord["allowed_mentions"], json!({ "parse": [] }));
        for text in [slack["text"].as_str().unwrap(), content, &render(AlertFormat::Ntfy, cause, 1)] {
            assert!(text.contains("\" RESOLVED   \n"), "{text}");
        }
    }

    #[test]
    fn alert_messages_fit_webhook_limits_and_count_omitted_alerts() {
        for (unit, length, count) in itertools::iproduct!(["x", "&", "😀"], [1, 90, 1000], [1, 3, 30, 3000]) {
            let cause = unit.repeat(length);
            let field = |format, name: &str| render_json(format, &cause, count)[name].as_str().unwrap().to_owned();
            for (text, limit) in [
                (field(AlertFormat::Slack, "text"), 4000),
                (field(AlertFormat::Discord, "content"), 2000),
                (render(AlertFormat::Ntfy, &cause, count), 4095),
            ] {
                let listed = text.matches("job-failed").count();
                assert!(text.len() <= limit && listed > 0, "{text}");
                assert!(listed == count || text.contains(&format!("And {} more", count - listed)), "{text}");
            }
        }
    }

    #[test]
    fn discord_webhook_url_gets_wait_true() {
        assert_eq!(with_wait("http://a/b"), "http://a/b?wait=true");
        assert_eq!(with_wait("http://a/b?wait=false&thread_id=1"), "http://a/b?thread_id=1&wait=true");
    }
}
