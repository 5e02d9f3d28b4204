//! Commands by filter.

use serde_json::json;

use super::Console;
use crate::browser::{ENTER, ESCAPE};

impl Console {
    #[track_caller]
    fn close_when_done(&self, summary: &str) {
        self.page.sees("dialog", &["Done", summary]);
        assert_eq!(self.page.focused(), "Close");
        self.page.press(ENTER);
        self.page.sees(".toast", &[summary]);
    }

    pub(crate) fn retries_recent_failures(&self) {
        let page = &self.page;
        self.wait_for_total("kind=email&state=failed", 3);
        self.backdate("email/30", 3);
        page.click("nav a", "Overview");
        self.click_labelled("3 failed: email");
        page.choose("time", "12h");
        page.sees("#listed", &["2 tasks"]);
        page.tab_to("Retry…");
        page.press(ENTER);
        page.sees("dialog", &["Retry 2 tasks?", "kind email", "email/10", "email/20"]);
        page.look("dry-run");
        page.press(ESCAPE);
        page.until("document.querySelector('dialog:empty')");
        page.sees("button:focus", &["Retry…"]);
        self.wait_for_total("kind=email&state=failed", 3);

        page.click(".bulk button", "Retry…");
        page.sees("dialog button:focus", &["Go back"]);
        page.tab_to("Retry 2 tasks");
        page.press(ENTER);
        self.close_when_done("Retried 2 of 2 tasks");
        self.wait_for_state("email/10", "finished");
        self.wait_for_state("email/20", "finished");
        self.wait_for_state("email/30", "failed");
    }

    pub(crate) fn dismisses_a_failure(&self) {
        let page = &self.page;
        self.go("tasks?kind=email");
        page.click(".bulk button", "Dismiss…");
        page.sees("dialog", &["Dismiss 1 task?", "email/30"]);
        page.click("dialog button", "Go back");
        page.until("document.querySelector('dialog:empty')");
        self.go("task?name=email/30");
        page.sees("#why", &["Needs you"]);
        page.click("button", "Dismiss");
        page.sees("#why", &["was dismissed"]);
        page.look("dismissed");
        self.wait_for_total("kind=email&failing=true", 0);
    }

    pub(crate) fn pauses_and_resumes_by_filter(&self) {
        let page = &self.page;
        self.go("tasks?kind=onboarding");
        page.click(".bulk button", "Pause…");
        page.sees("dialog", &["does not hold future tasks"]);
        page.look("bulk-pause");
        page.click("dialog button", "Pause the whole kind instead");
        page.sees("dialog", &["Pause the kind onboarding?"]);
        page.click("dialog button", "Go back");
        page.until("document.querySelector('dialog:empty')");

        for (verb, paused) in [("Pause", 2), ("Resume", 0)] {
            page.click(".bulk button", verb);
            page.click("dialog button", &format!("{verb} 2 tasks"));
            self.close_when_done(&format!("{verb}d 2 of 2 tasks"));
            self.wait_for_total("kind=onboarding&state=paused", paused);
        }
    }

    pub(crate) fn stops_and_continues_a_long_cancel(&self) {
        let page = &self.page;
        // The trigger uses up the first batch's time, however fast the machine is.
        self.demo.sql(
            "create function slowly() returns trigger language plpgsql
                 as 'begin perform pg_sleep(0.6); return new; end';
             create trigger slowly before update on handover.tasks
                 for each row when (new.name = 'later/1') execute function slowly()",
        );
        self.demo.sql(
            "select handover.start('later/' || n, 'email', not_before => now() + interval '1 day')
             from generate_series(1, 2500) n",
        );
        self.go("tasks?prefix=later/");
        page.sees("#listed", &["2,500 tasks"]);
        page.click(".bulk button", "Cancel…");
        page.sees("dialog", &["Cancel 2,500 tasks?", "and 2,490 more"]);
        page.look("bulk-cancel");

        // Requests wait until the test has pressed Stop.
        page.eval(
            "((send, gate) => { window.fetch = (...request) => gate.then(() => send(...request)); })
             (fetch, new Promise((resolve) => { window.openGate = resolve; }))",
        );
        page.click("dialog button", "Cancel 2,500 tasks");
        page.click("dialog button", "Stop");
        page.eval("openGate()");
        page.sees("dialog", &["Stopped", "Cancelled 2,000 of 2,500 tasks"]);
        self.wait_for_total("prefix=later/&state=waiting", 500);

        page.devtools("Network.enable", json!({}));
        page.devtools("Network.setBlockedURLs", json!({ "urls": ["*cursor=*"] }));
        page.click("dialog button", "Continue");
        page.sees("dialog [role=alert]", &["does not answer", "safe to continue"]);
        page.look("bulk-error");
        page.devtools("Network.setBlockedURLs", json!({ "urls": [] }));
        page.click("dialog button", "Continue");
        self.close_when_done("Cancelled 2,500 of 2,500 tasks");
        self.wait_for_total("prefix=later/&state=cancelled", 2500);
        self.wait_for_total("kind=import&state=running", 3);
    }
}
