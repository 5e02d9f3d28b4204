//! The fields of a task's spans, as a reader of JSON logs finds them.

use super::*;
use crate::flow::{Flow, FlowCx};
use crate::rules::claim::RunContext;
use crate::trace::TraceContext;

struct Logging;

impl Flow for Logging {
    const KIND: &'static str = "logging";
    type Args = String;
    type Output = ();

    async fn run(&self, f: &mut FlowCx, _: &String) -> Result<()> {
        tracing::info!("outside");
        let step = f.step("resize", |_| async {
            tracing::info!("inside");
            Ok(())
        });
        step.await
    }
}

#[tokio::test(start_paused = true)]
async fn json_logs_name_the_task_and_the_step() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let log = tracing_subscriber::fmt().json().with_writer(Mutex::new(file.reopen().unwrap()));
    let _listening =
        (crate::test_log::keep_callsites_enabled(), tracing::subscriber::set_default(log.finish()));
    // Only a run with a trace has spans for its steps.
    let trace = TraceContext::new("00-5d1e0c7a9b3f4e62a8c41f0b7d2e9a36-7c3b19e5f04d8a21-01", "");
    let context = Some(Box::new(RunContext { trace, ..RunContext::default() }));
    let mut world = World::new(Logging);
    world.runner.start(fresh(Spec { context, ..spec(<Logging as Flow>::KIND, "upload/7") }));
    while let Event::Committed { header, .. } = world.next().await {
        world.runner.replicated(&header.name, header.position, 1, 1, true);
    }

    let text = std::fs::read_to_string(file.path()).unwrap();
    let span_of = |message: &str| {
        let mut lines = text.lines().map(|it| it.parse::<serde_json::Value>().unwrap());
        lines.find(|line| line["fields"]["message"] == message).expect(&text)["span"].take()
    };
    let (outside, inside) = (span_of("outside"), span_of("inside"));
    assert_eq!([&outside["name"], &outside["task"]], ["task", "upload/7"]);
    assert_eq!([&inside["name"], &inside["task"], &inside["step"]], ["step", "upload/7", "resize"]);
}
