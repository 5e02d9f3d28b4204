//! Headless Chromium, driven through chromedriver with the few commands of WebDriver that the page needs.

#![allow(dead_code, reason = "each test uses a part of it")]

use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use std::{env, fs, thread};

use base64::prelude::{BASE64_STANDARD, Engine};
use observer::child::Guard;
use rustix::process::geteuid;
use serde_json::{Value, json};
use tempfile::TempDir;

pub(crate) const TAB: &str = "\u{e004}";
pub(crate) const ENTER: &str = "\u{e007}";
pub(crate) const ESCAPE: &str = "\u{e00c}";
pub(crate) const HOME: &str = "\u{e011}";
pub(crate) const RIGHT: &str = "\u{e014}";
const DOWN: &str = "\u{e015}";

const PATIENCE: Duration = Duration::from_secs(60);
const ELEMENT: &str = "element-6066-11e4-a52e-4f735466cecf";
const DESKTOP: u32 = 1100;
const PHONE: u32 = 375;

pub(crate) struct Browser {
    driver: Guard,
    agent: ureq::Agent,
    url: String,
    _home: TempDir,
}

fn on_path(program: &str) -> Option<PathBuf> {
    env::split_paths(&env::var_os("PATH")?).map(|dir| dir.join(program)).find(|path| path.is_file())
}

impl Browser {
    pub(crate) fn start() -> Self {
        let driver = on_path("chromedriver").expect("this test needs chromedriver on PATH");
        let home = tempfile::tempdir().unwrap();
        let mut command = Command::new(driver);
        command.arg("--port=0").stdout(Stdio::piped()).stderr(Stdio::null());
        command
            .envs(["TMPDIR", "XDG_CONFIG_HOME", "XDG_CACHE_HOME"].map(|name| (name, home.path())));
        // Chromium would outlive a driver that is killed alone.
        let driver = Guard::group(&mut command).unwrap();
        let config = ureq::Agent::config_builder().proxy(None).http_status_as_error(false);
        let agent = config.timeout_global(Some(2 * PATIENCE)).build().into();
        let mut browser = Self { driver, agent, url: String::new(), _home: home };
        browser.url = format!("http://127.0.0.1:{}/session", browser.port());
        let session = browser.command("", capabilities());
        browser.url = format!("{}/{}", browser.url, session["sessionId"].as_str().unwrap());
        browser.emulate(DESKTOP, "light");
        browser
    }

    fn port(&mut self) -> u16 {
        let mut lines = BufReader::new(self.driver.stdout.take().unwrap()).lines();
        let port = lines.by_ref().map_while(Result::ok).find_map(|line| {
            line.split_once("successfully on port ")?.1.trim_end_matches('.').parse().ok()
        });
        thread::spawn(move || lines.map_while(Result::ok).count());
        port.expect("chromedriver has ended without naming its port")
    }

    fn try_command(&self, path: &str, body: &Value) -> Result<Value, Value> {
        let request = self.agent.post(format!("{}{path}", self.url));
        let mut response = request.content_type("application/json").send(body.to_string()).unwrap();
        let mut answer: Value = serde_json::from_reader(response.body_mut().as_reader()).unwrap();
        let value = answer["value"].take();
        if response.status().is_success() { Ok(value) } else { Err(value["message"].clone()) }
    }

    #[track_caller]
    fn command(&self, path: &str, body: Value) -> Value {
        match self.try_command(path, &body) {
            Ok(value) => value,
            Err(error) => panic!("{path} {body}: {error}"),
        }
    }

    pub(crate) fn devtools(&self, command: &str, parameters: Value) -> Value {
        self.command("/goog/cdp/execute", json!({ "cmd": command, "params": parameters }))
    }

    pub(crate) fn open(&self, url: &str) {
        self.command("/url", json!({ "url": url }));
    }

    pub(crate) fn reload(&self) {
        self.command("/refresh", json!({}));
    }

    /// Evaluates a JavaScript expression, and waits for it if it is a promise.
    #[track_caller]
    pub(crate) fn eval(&self, expression: &str) -> Value {
        self.command(
            "/execute/sync",
            json!({ "script": format!("return {expression}"), "args": [] }),
        )
    }

    #[track_caller]
    fn patiently<T>(&self, what: &str, mut attempt: impl FnMut() -> Option<T>) -> T {
        let began = Instant::now();
        while began.elapsed() < PATIENCE {
            if let Some(value) = attempt() {
                return value;
            }
            thread::sleep(Duration::from_millis(50));
        }
        let text = self.eval("location.href + '\\n' + document.body.innerText");
        panic!("waited in vain for {what}; the page shows {}", text.as_str().unwrap());
    }

    /// Waits until the expression is true.
    #[track_caller]
    pub(crate) fn until(&self, expression: &str) {
        self.patiently(expression, || {
            (self.eval(&format!("!!({expression})")) == true).then_some(())
        });
    }

    /// Waits until one visible element that matches `css` contains all the texts.
    #[track_caller]
    pub(crate) fn sees(&self, css: &str, texts: &[&str]) {
        self.until(&find(css, texts));
    }

    /// Clicks with the mouse, once such an element is there. The page is live, so the element can
    /// move while the driver aims at it. A click that has missed is repeated.
    #[track_caller]
    pub(crate) fn click(&self, css: &str, text: &str) {
        let watched = format!(
            "((element) => {{
                window.missed = true;
                element?.addEventListener('click', () => {{ window.missed = false; }});
                return element;
            }})({})",
            find(css, &[text])
        );
        self.patiently(&format!("a click on {css} {text:?}"), || {
            let element = self.eval(&watched);
            let path = format!("/element/{}/click", element[ELEMENT].as_str()?);
            self.try_command(&path, &json!({})).ok().filter(|_| self.eval("window.missed") != true)
        });
    }

    /// Presses each key, wherever the focus is.
    pub(crate) fn press(&self, keys: &str) {
        let strokes = keys
            .chars()
            .flat_map(|key| ["keyDown", "keyUp"].map(|way| json!({ "type": way, "value": key })));
        let keyboard = json!({ "type": "key", "id": "keys", "actions": Vec::from_iter(strokes) });
        self.command("/actions", json!({ "actions": [keyboard] }));
    }

    /// Touches the middle of an element with a finger.
    pub(crate) fn tap(&self, css: &str) {
        let element = self.eval(&find(css, &[]));
        let finger = json!({
            "type": "pointer", "id": "finger", "parameters": { "pointerType": "touch" },
            "actions": [
                { "type": "pointerMove", "origin": element, "x": 0, "y": 0 },
                { "type": "pointerDown", "button": 0 },
                { "type": "pointerUp", "button": 0 },
            ],
        });
        self.command("/actions", json!({ "actions": [finger] }));
    }

    /// Chooses the option with this value in the list with this name.
    #[track_caller]
    pub(crate) fn choose(&self, name: &str, value: &str) {
        let list = format!("document.querySelector('select[name={name}]')");
        self.until(&format!("{list}?.querySelector('[value=\"{value}\"]')"));
        self.eval(&format!("{list}.focus()"));
        let index = self.eval(&format!("[...{list}].findIndex((it) => it.value === '{value}')"));
        self.press(&(HOME.to_owned() + &DOWN.repeat(serde_json::from_value(index).unwrap())));
    }

    /// Returns when the page has loaded its view again, twice, so that one refresh lies wholly within the wait.
    pub(crate) fn refreshes(&self) {
        self.eval("performance.clearResourceTimings()");
        let names = "performance.getEntriesByType('resource').map(({name}) => name)";
        self.until(&format!("new Set({names}).size < {names}.length"));
    }

    /// The text of the element that has the focus.
    pub(crate) fn focused(&self) -> String {
        self.eval("document.activeElement.textContent").as_str().unwrap().to_owned()
    }

    #[track_caller]
    pub(crate) fn tab_to(&self, text: &str) {
        let reached = (0..60).any(|_| {
            self.press(TAB);
            self.focused() == text
        });
        assert!(reached, "the tab key does not reach {text:?}");
    }

    /// The errors in the console since the last call, apart from requests that failed.
    pub(crate) fn errors(&self) -> Vec<Value> {
        let log = self.command("/se/log", json!({ "type": "browser" }));
        log.as_array().unwrap().iter().filter(|line| line["source"] != "network").cloned().collect()
    }

    fn emulate(&self, width: u32, scheme: &str) {
        let screen =
            json!({ "width": width, "height": 700, "deviceScaleFactor": 1, "mobile": false });
        self.devtools("Emulation.setDeviceMetricsOverride", screen);
        let features = json!([{ "name": "prefers-color-scheme", "value": scheme }]);
        self.devtools("Emulation.setEmulatedMedia", json!({ "features": features }));
    }

    /// Checks that nothing scrolls sideways at either width, and saves pictures in the folder `SCREENSHOTS`, if that is set.
    #[track_caller]
    pub(crate) fn look(&self, name: &str) {
        let folder = env::var_os("SCREENSHOTS");
        for width in [PHONE, DESKTOP] {
            self.emulate(width, "light");
            let excess =
                "document.documentElement.scrollWidth > document.documentElement.clientWidth";
            assert_eq!(self.eval(excess), false, "{name} scrolls sideways at {width} px");
            let Some(folder) = folder.as_deref().map(Path::new) else { continue };
            fs::create_dir_all(folder).unwrap();
            for scheme in ["dark", "light"] {
                self.emulate(width, scheme);
                let height = self.eval("Math.max(document.body.scrollHeight, innerHeight)");
                let clip = json!({ "x": 0, "y": 0, "width": width, "height": height, "scale": 1 });
                let whole = json!({ "clip": clip, "captureBeyondViewport": true });
                let picture = self.devtools("Page.captureScreenshot", whole);
                let png = BASE64_STANDARD.decode(picture["data"].as_str().unwrap()).unwrap();
                fs::write(folder.join(format!("{name}-{width}-{scheme}.png")), png).unwrap();
            }
        }
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        let _ = self.agent.delete(&self.url).call();
    }
}

/// An expression for the first visible element that matches `css` and contains all the texts.
pub(crate) fn find(css: &str, texts: &[&str]) -> String {
    let (css, texts) = (json!(css), json!(texts));
    format!(
        "[...document.querySelectorAll({css})].find((element) => element.checkVisibility() && \
         {texts}.every((text) => element.textContent.includes(text)))"
    )
}

fn capabilities() -> Value {
    let mut flags = vec![
        "--headless",
        "--lang=en-US",
        "--hide-scrollbars",
        "--disable-gpu",
        "--disable-dev-shm-usage",
        "--disable-background-networking",
        "--disable-component-update",
        "--disable-sync",
        "--disable-quic",
        "--no-first-run",
        "--no-proxy-server",
        "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
    ];
    // Chromium refuses to start as root with its sandbox.
    if geteuid().is_root() {
        flags.push("--no-sandbox");
    }
    let mut options = json!({ "args": flags });
    if let Some(chromium) = on_path("chromium") {
        options["binary"] = json!(chromium);
    }
    json!({ "capabilities": { "alwaysMatch": {
        "goog:chromeOptions": options,
        "goog:loggingPrefs": { "browser": "SEVERE" },
    } } })
}

/// A promise of the time of day at which the browser has drawn a frame after `condition` became true.
pub(crate) fn painted(condition: &str) -> String {
    format!(
        "new Promise((resolve) => new MutationObserver((_, observer) => {{
            if (!({condition})) return;
            observer.disconnect();
            requestAnimationFrame(() => setTimeout(() => resolve(Date.now())));
        }}).observe(document, {{ subtree: true, childList: true, characterData: true }}))"
    )
}
