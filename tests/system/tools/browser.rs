//! A browser without a window, for tests of pages. It is controlled by the DevTools protocol: JSON messages
//! that end with a zero byte.

use crate::support::needs::{Need, require};
use serde_json::{Value, json};
use std::io::{BufRead, BufReader, Write};
use std::path::PathBuf;
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::time::{Duration, Instant};

/// Time limit for what a page is expected to show.
const LIMIT: Duration = Duration::from_secs(60);
/// The browser must not look for updates or other services of its vendor.
const OPTIONS: &str = "--headless --remote-debugging-pipe --disable-gpu --disable-quic --no-first-run \
                       --disable-background-networking --disable-component-update --disable-sync --disable-dev-shm-usage";

pub struct Browser {
    process: Child,
    requests: ChildStdin,
    answers: BufReader<ChildStdout>,
    number: u64,
    session: Option<String>,
    /// The addresses of all requests that pages have made.
    pub requested: Vec<String>,
    /// The messages in the browser's console.
    pub console: Vec<String>,
    _profile: tempfile::TempDir,
}

impl Browser {
    /// Starts `$CHROMIUM`, or else `chromium`. `None` if that is not installed.
    pub fn start() -> Option<Browser> {
        let program = std::env::var("CHROMIUM").unwrap_or_else(|_| "chromium".into());
        if !require(&[Need::Program(&program)]) {
            return None;
        }
        let profile = tempfile::tempdir().unwrap();
        // It refuses to run as root in its sandbox.
        let sandbox = if rustix::process::geteuid().is_root() { "--no-sandbox" } else { "" };
        let dir = profile.path().display();
        // The browser reads requests from file 3, and writes answers to file 4.
        let script =
            format!("exec {program} {OPTIONS} {sandbox} --user-data-dir={dir} about:blank 3<&0 4>&1 1>&2");
        let mut command = Command::new("sh");
        command.args(["-c", &script]).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null());
        let mut process = command.spawn().unwrap();
        let mut browser = Browser {
            requests: process.stdin.take().unwrap(),
            answers: BufReader::new(process.stdout.take().unwrap()),
            process,
            number: 0,
            session: None,
            requested: vec![],
            console: vec![],
            _profile: profile,
        };
        let target = browser.call("Target.createTarget", json!({"url": "about:blank"}));
        let target = json!({"targetId": target["targetId"], "flatten": true});
        let session = browser.call("Target.attachToTarget", target);
        browser.session = session["sessionId"].as_str().map(String::from);
        for domain in ["Network", "Runtime", "Log", "Page"] {
            browser.call(&format!("{domain}.enable"), json!({}));
        }
        Some(browser)
    }

    fn call(&mut self, method: &str, params: Value) -> Value {
        let answer = self.ask(method, params);
        assert!(answer["error"].is_null(), "{method}: {answer}");
        answer["result"].clone()
    }

    /// Calls a method of the protocol. Events that arrive before the answer are recorded.
    fn ask(&mut self, method: &str, params: Value) -> Value {
        self.number += 1;
        let mut request = json!({"id": self.number, "method": method, "params": params});
        if let Some(session) = &self.session {
            request["sessionId"] = session.as_str().into();
        }
        self.requests.write_all(format!("{request}\0").as_bytes()).unwrap();
        loop {
            let mut message = vec![];
            self.answers.read_until(0, &mut message).unwrap();
            assert_eq!(message.pop(), Some(0), "the browser has ended");
            let message: Value = serde_json::from_slice(&message).unwrap();
            if message["id"] == self.number {
                return message;
            }
            let params = &message["params"];
            match message["method"].as_str() {
                Some("Network.requestWillBeSent") => {
                    self.requested.push(params["request"]["url"].as_str().unwrap().into());
                }
                Some("Log.entryAdded") => self.console.push(params["entry"].to_string()),
                Some("Runtime.consoleAPICalled" | "Runtime.exceptionThrown") => {
                    self.console.push(params.to_string());
                }
                _ => {}
            }
        }
    }

    /// Sets the width of the page.
    pub fn resize(&mut self, width: u32) {
        let size = json!({"width": width, "height": 900, "deviceScaleFactor": 1, "mobile": false});
        self.call("Emulation.setDeviceMetricsOverride", size);
    }

    /// At both widths nothing reaches beyond the page, and texts are not cut off.
    pub fn check_widths(&mut self, state: &str) {
        for width in [360, 1400] {
            self.resize(width);
            let widest = "Math.max(document.documentElement.scrollWidth, \
                      ...[...document.querySelectorAll('section, table, td, figure, p, code')].map(e => \
                      Math.max(e.getBoundingClientRect().right, e.getBoundingClientRect().left + e.scrollWidth)))";
            let widest = self.value(widest).as_f64().unwrap();
            assert!(widest <= f64::from(width) + 1.0, "{state}: {widest} of {width} pixels");
        }
    }

    /// Checks the widths. If `$CAIRN_SCREENSHOTS` names a directory, it also gets pictures of the page at both
    /// widths, light and dark.
    pub fn check_and_photograph(&mut self, name: &str) {
        if let Some(dir) = std::env::var_os("CAIRN_SCREENSHOTS").map(PathBuf::from) {
            std::fs::create_dir_all(&dir).unwrap();
            for (width, scheme) in [(360, "dark"), (360, "light"), (1400, "dark"), (1400, "light")] {
                let picture = self.screenshot(width, scheme);
                std::fs::write(dir.join(format!("{name}-{width}-{scheme}.png")), picture).unwrap();
            }
        }
        self.check_widths(name);
    }

    fn screenshot(&mut self, width: u32, scheme: &str) -> Vec<u8> {
        self.resize(width);
        let features = json!([{"name": "prefers-color-scheme", "value": scheme}]);
        self.call("Emulation.setEmulatedMedia", json!({"features": features}));
        let height = self.value("Math.min(document.documentElement.scrollHeight, 4000)");
        let clip = json!({"x": 0, "y": 0, "width": width, "height": height, "scale": 1});
        let taken = self.call("Page.captureScreenshot", json!({"clip": clip, "captureBeyondViewport": true}));
        data_encoding::BASE64.decode(taken["data"].as_str().unwrap().as_bytes()).unwrap()
    }

    pub fn set_time_zone(&mut self, zone: &str) {
        self.call("Emulation.setTimezoneOverride", json!({"timezoneId": zone}));
    }

    pub fn open(&mut self, url: &str) {
        let opened = self.call("Page.navigate", json!({"url": url}));
        assert!(opened["errorText"].is_null(), "{url}: {opened}");
        self.wait_for("document.readyState === 'complete'");
    }

    /// The value of a JavaScript expression on the page.
    pub fn value(&mut self, expression: &str) -> Value {
        let found = self.call("Runtime.evaluate", json!({"expression": expression, "returnByValue": true}));
        assert!(found["exceptionDetails"].is_null(), "{expression}: {found}");
        found["result"]["value"].clone()
    }

    /// Waits until an expression is true on a loaded page: after a click, the text arrives before the style
    /// sheet. While a page is replaced by another one, an expression can fail.
    pub fn wait_for(&mut self, expression: &str) {
        let end = Instant::now() + LIMIT;
        let when_loaded = format!("document.readyState === 'complete' && ({expression})");
        let asked = json!({"expression": when_loaded, "returnByValue": true});
        while self.ask("Runtime.evaluate", asked.clone())["result"]["result"]["value"] != true {
            if Instant::now() > end {
                let text = self.value("document.body.innerText");
                panic!("{expression} is not true on this page:\n{}", text.as_str().unwrap_or_default());
            }
            std::thread::sleep(Duration::from_millis(100));
        }
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        // Its other processes end with it.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
