//! `events`, `service events`, `node events`.

use std::io::{ErrorKind, Write};

use anyhow::{Result, anyhow};
use futures::StreamExt;
use jiff::Timestamp;
use jiff::tz::TimeZone;
use serde_json::{Value, json};
use skep_engine::docker::event::Message;
use skep_engine::host::events::{EventItem, ReadEvents};
use skep_engine::template::{self, Compiled, Data};
use skep_engine::time::parse_time_arg;

use crate::args::EventFlags;
use crate::args::node::Events as OfNodes;
use crate::args::service::Events as OfServices;
use crate::args::system::Events;
use crate::context::{self, Node};
use crate::failure::Failure;
use crate::format::human::local_time_zone;
use crate::format::{output, printable};
use crate::parse::filter;

/// Implements `skep events`.
pub(super) fn stream_events(node: &Node, args: &Events) -> Result<i32> {
    let (event_format, request) = read(&args.flags)?;
    if args.swarm {
        return context::block_on(async {
            event_format.print_event_stream(node.engine().swarm().await?.all_events(request).await?).await
        });
    }
    if node.engine().is_in_swarm() {
        return context::block_on(async {
            event_format.print_event_stream(node.engine().events(request).await?).await
        });
    }
    for event in node.engine().begin_events(request)? {
        if !event_format.print_event(&event?)? {
            break;
        }
    }
    Ok(0)
}

/// Implements `skep service events`.
pub(super) fn run_service_events(node: &Node, args: &OfServices) -> Result<i32> {
    let (event_format, request) = read(&args.flags)?;
    context::block_on(async {
        event_format
            .print_event_stream(node.engine().swarm().await?.service_events(&args.services, request).await?)
            .await
    })
}

/// Implements `skep node events`.
pub(super) fn run_node_events(node: &Node, args: &OfNodes) -> Result<i32> {
    let (event_format, request) = read(&args.flags)?;
    context::block_on(async {
        event_format.print_event_stream(node.engine().swarm().await?.node_events(&args.nodes, request).await?).await
    })
}

fn read(flags: &EventFlags) -> Result<(EventFormat, ReadEvents)> {
    let now = Timestamp::now();
    let parse_time =
        |text: &Option<String>| text.as_deref().filter(|text| !text.is_empty()).map(|text| parse_time_arg(text, now));
    let request = ReadEvents {
        since: parse_time(&flags.since).transpose()?,
        until: parse_time(&flags.until).transpose()?,
        filters: filter::to_filters(&flags.filter),
    };
    Ok((EventFormat::read(flags.format.as_deref())?, request))
}

/// The output format of events.
enum EventFormat {
    /// Docker's default format, with one line for each event.
    Line,
    /// One JSON object per line.
    Json,
    /// A Go template.
    Template(Compiled),
}

impl EventFormat {
    /// Parses `--format` and renders it once, so that an unknown field is rejected immediately.
    ///
    /// # Errors
    /// An invalid template, with exit code 64 as in Docker.
    fn read(format: Option<&str>) -> Result<Self> {
        let template_error = |reason: String| {
            let reason = reason.trim_start_matches("template parsing error: ");
            anyhow::Error::from(Failure { message: format!("Error parsing format: {reason}"), code: 64 })
        };
        match output::non_empty_format(format) {
            None => Ok(Self::Line),
            Some("json" | "{{json .}}") => Ok(Self::Json),
            Some(text) => {
                let template = template::compile(text, Data::Object).map_err(template_error)?;
                template.render(&event_template_fields(&Message::default())).map_err(template_error)?;
                Ok(Self::Template(template))
            }
        }
    }

    async fn print_event_stream(&self, mut events: skep_engine::host::events::Events) -> Result<i32> {
        while let Some(item) = events.next().await {
            match item? {
                EventItem::Event(event) if !self.print_event(&event)? => break,
                EventItem::Event(_) => {}
                EventItem::Notice(notice) => eprintln!("WARNING: incomplete events: {notice}"),
            }
        }
        Ok(0)
    }

    /// Prints an event. Returns false if the reader has closed the pipe.
    fn print_event(&self, event: &Message) -> Result<bool> {
        let formatted_event = match self {
            Self::Line => printable::line(&format_event_line(event, &local_time_zone())),
            Self::Json => printable::json(&serde_json::to_string(event)?),
            Self::Template(template) => {
                output::render_for_stdout(&event_template_fields(event), |fields| template.render(fields))
                    .map_err(|error| anyhow!(error))?
            }
        };
        let mut stdout_lock = std::io::stdout().lock();
        match stdout_lock.write_all(format!("{formatted_event}\n").as_bytes()).and_then(|()| stdout_lock.flush()) {
            Err(failure) if failure.kind() == ErrorKind::BrokenPipe => Ok(false),
            write_result => Ok(write_result.map(|()| true)?),
        }
    }
}

/// The event's fields, under the names that templates use.
fn event_template_fields(event: &Message) -> Value {
    let Message { status, id, from: from_image, kind, action, actor, scope, time, time_nano } = event;
    json!({
        "Status": status, "ID": id, "From": from_image, "Type": kind, "Action": action, "Actor": actor, "Scope": scope,
        "Time": time, "TimeNano": time_nano,
    })
}

/// Formats an event as in `2026-01-02T03:04:05.000000006Z container start ID (image=nginx, name=web)`.
fn format_event_line(event: &Message, zone: &TimeZone) -> String {
    let time = Timestamp::from_nanosecond(event.time_nano.into()).unwrap_or_default().to_zoned(zone.clone());
    let offset = if time.offset().seconds() == 0 { "Z".to_owned() } else { time.strftime("%:z").to_string() };
    let attributes: Vec<String> =
        event.actor.attributes.iter().map(|(name, value)| format!("{name}={value}")).collect();
    let attributes = if attributes.is_empty() { String::new() } else { format!(" ({})", attributes.join(", ")) };
    let time = time.strftime("%Y-%m-%dT%H:%M:%S.%9f");
    format!("{time}{offset} {} {} {}{attributes}", event.kind, event.action, event.actor.id)
}

#[cfg(test)]
#[allow(clippy::unwrap_used, clippy::panic)]
mod tests {
    use skep_engine::docker::event::Actor;

    use super::*;

    fn event() -> Message {
        let attributes = [("name", "web"), ("image", "nginx")].map(|(name, value)| (name.to_owned(), value.to_owned()));
        Message {
            kind: "container".to_owned(),
            action: "start".to_owned(),
            actor: Actor { id: "c0ffee".to_owned(), attributes: attributes.into() },
            time_nano: 1_700_000_000_000_000_007,
            ..Message::default()
        }
    }

    #[test]
    fn event_lines_match_docker_format() {
        let (east, plain) = (TimeZone::fixed(jiff::tz::offset(2)), Message { actor: Actor::default(), ..event() });
        assert_eq!(
            format_event_line(&event(), &TimeZone::UTC),
            "2023-11-14T22:13:20.000000007Z container start c0ffee (image=nginx, name=web)"
        );
        assert_eq!(format_event_line(&plain, &east), "2023-11-15T00:13:20.000000007+02:00 container start ");
    }

    #[test]
    fn events_format_uses_go_field_names_and_rejects_invalid_templates() {
        let rendered = |format: &str| match EventFormat::read(Some(format)).unwrap() {
            EventFormat::Template(template) => template.render(&event_template_fields(&event())).unwrap(),
            EventFormat::Line | EventFormat::Json => panic!("{format}"),
        };
        assert_eq!(rendered("{{.Type}} {{.Actor.Attributes.name}} {{.TimeNano}}"), "container web 1700000000000000007");
        assert_eq!(rendered("{{index .Actor.Attributes \"image\"}}{{json .Actor.ID}}"), "nginx\"c0ffee\"");
        assert!(matches!(EventFormat::read(Some("")).unwrap(), EventFormat::Line));
        assert!(matches!(EventFormat::read(Some("{{json .}}")).unwrap(), EventFormat::Json));
        for wrong in ["{{.Nonsense}}", "{{nonsense}}", "{{"] {
            let refused = EventFormat::read(Some(wrong)).map(drop).unwrap_err();
            let refused = refused.downcast_ref::<Failure>().unwrap();
            assert!(refused.code == 64 && refused.message.starts_with("Error parsing format: template: "), "{refused}");
        }
    }
}
