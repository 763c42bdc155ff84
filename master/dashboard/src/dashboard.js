// Replaces the parts of the page that have changed every two seconds, but not while text is selected, or while the
// page is hidden. Shows all times in the browser's time zone.
const PAUSE_MS = 2000;
const LIMIT_MS = 15000;

function tell(text) {
  const notice = document.getElementById("notice");
  notice.textContent = text;
  notice.hidden = text === "";
}

// The local time as "2027-01-02 07:45:30".
function localTime(ms) {
  const shifted = new Date(ms - new Date(ms).getTimezoneOffset() * 60000);
  return shifted.toISOString().slice(0, 19).replace("T", " ");
}

function localize(page) {
  for (const time of page.querySelectorAll("time")) {
    time.title = time.textContent;
    time.textContent = localTime(Date.parse(time.dateTime));
  }
  for (const axis of page.querySelectorAll("[data-ticks] .ticks")) {
    const times = axis.closest("[data-ticks]").dataset.ticks.split(" ");
    times.forEach((ms, n) => (axis.children[n].textContent = localTime(Number(ms)).slice(11, 16)));
  }
  for (const zone of page.querySelectorAll(".zone")) {
    zone.textContent = Intl.DateTimeFormat().resolvedOptions().timeZone;
  }
}

// Equal parts stay, so that a click, the focus and the position on the page are not lost.
function update(old, latest) {
  const [before, after] = [[...old.children], [...latest.children]];
  if (before.length !== after.length) {
    old.replaceChildren(...latest.childNodes);
    return;
  }
  before.forEach((part, n) => {
    if (!part.isEqualNode(after[n])) part.replaceWith(after[n]);
  });
}

async function refresh() {
  const selects = () => !getSelection().isCollapsed;
  if (selects()) {
    tell("Paused while text is selected.");
  } else if (!document.hidden) {
    try {
      const response = await fetch(location.href, { signal: AbortSignal.timeout(LIMIT_MS) });
      if (!response.ok) throw new Error(response.statusText);
      const page = new DOMParser().parseFromString(await response.text(), "text/html");
      localize(page);
      if (!selects()) {
        update(document.querySelector("main"), page.querySelector("main"));
        document.title = page.title;
      }
      tell("");
    } catch {
      tell("This master does not answer. The page shows an old state.");
    }
  }
  setTimeout(refresh, PAUSE_MS);
}

localize(document);
setTimeout(refresh, PAUSE_MS);
