// Replaces the parts of the page that have changed every two seconds, but not while text is selected, or while the
// page is hidden.
const PAUSE_MS = 2000;
const LIMIT_MS = 15000;

function tell(text) {
  const notice = document.getElementById("notice");
  notice.textContent = text;
  notice.hidden = text === "";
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

setTimeout(refresh, PAUSE_MS);
