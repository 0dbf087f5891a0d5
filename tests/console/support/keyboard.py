"""Operates a page with the keyboard only.

Nothing is clicked, focused or filled by script. A test fails if Tab can't reach an element, or if
the element's focus isn't visible.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from playwright.sync_api import Browser, Locator, Page, expect

from tests.console.support.browser import Visit, visit

TABS_MAX = 250
"""The maximum number of Tab presses to reach an element; more than any page needs."""
ARROWS_MAX = 40

NO_MOUSE = "addEventListener('pointerdown', () => console.error('a mouse was used'), true)"
FOCUS_STYLE = """e => {
  const s = getComputedStyle(e.getRootNode().host ?? e);
  return [s.outlineStyle, s.outlineWidth, s.outlineColor, s.boxShadow, s.borderColor,
          s.backgroundColor].join('|');
}"""
HAS_FOCUS = "e => e === e.getRootNode().activeElement"
"""A script that checks the focus, also inside the shadow root of the value editor."""
STEPS = """e => {
  e = e.getRootNode().host ?? e;
  const stops = [...document.querySelectorAll(
      'a[href], button, input, select, textarea, summary, [tabindex]')]
    .filter(s => s.tabIndex >= 0 && !s.disabled && s.checkVisibility()
      && !(s.type === 'radio' && !s.checked && s !== e));
  const here = document.activeElement;
  const before = here !== document.body
    && here.compareDocumentPosition(e) & Node.DOCUMENT_POSITION_PRECEDING;
  const [first, last] = before ? [e, here] : [here, e];
  const between = stops.filter(s => s !== first && s !== last
    && (first === document.body
      || first.compareDocumentPosition(s) & Node.DOCUMENT_POSITION_FOLLOWING)
    && last.compareDocumentPosition(s) & Node.DOCUMENT_POSITION_PRECEDING);
  return [before ? -between.length - 1 : between.length + 1,
          here === document.body && Boolean(e.closest('main'))];
}"""
"""A script that estimates the Tab presses to an element, and whether the skip link saves some."""


class Keyboard:
    """Operates a page with key presses. Use `at` only for assertions."""

    def __init__(self, at: Visit) -> None:
        self.at = at
        self.page: Page = at.page

    def open(self, path: str) -> None:
        self.at.open(path)

    def press(self, *keys: str) -> None:
        self.at.press(*keys)

    def go(self, letter: str, title: str) -> None:
        self.at.chord("g", letter)
        expect(self.page.locator("h1")).to_have_text(title)

    def type(self, text: str) -> None:
        self.page.keyboard.type(text)

    def to(
        self, role: Any, name: str, *, within: Locator | None = None, exact: bool = False
    ) -> None:
        """Press Tab or Shift+Tab until the element with this role and name has the focus."""
        self.at.settle()
        target = (within or self.page).get_by_role(role, name=name, exact=exact)
        expect(target).to_have_count(1)
        self._tab_to(target, name)

    def _tab_to(self, target: Locator, name: str) -> None:
        unfocused = target.evaluate(FOCUS_STYLE)  # first, because autofocus may come at any time
        if target.evaluate(HAS_FOCUS):
            return
        steps, is_skipped = target.evaluate(STEPS)
        if is_skipped and steps > 4:
            self.press("Tab")
            if self.page.locator("a.skip").evaluate(HAS_FOCUS):
                self.press("Enter")
            steps, _ = target.evaluate(STEPS)
        key = "Tab" if steps > 0 else "Shift+Tab"
        for _ in range(min(abs(steps), TABS_MAX)):
            self._tab(key)
        for _ in range(TABS_MAX):
            if target.evaluate(HAS_FOCUS):
                break
            self._tab(key)
        else:
            raise AssertionError(f"{key} never comes to {name!r}")
        assert target.evaluate(FOCUS_STYLE) != unfocused, f"nobody sees that {name!r} has the focus"

    def _tab(self, key: str) -> None:
        """Move the focus. In the value editor, Tab indents unless it follows Escape."""
        if self.page.evaluate("!!document.activeElement.shadowRoot"):
            self.page.keyboard.press("Escape")
        self.page.keyboard.press(key)

    def enter(self, role: Any, name: str, **how: Any) -> None:
        self.to(role, name, **how)
        self.press("Enter")

    def button(self, name: str, **how: Any) -> None:
        self.enter("button", name, **how)

    def link(self, name: str, **how: Any) -> None:
        self.enter("link", name, **how)

    def field(self, name: str, text: str, *, role: Any = "textbox", **how: Any) -> None:
        """Replace the content of a text field."""
        self.to(role, name, **how)
        self.press("Control+A")
        if text:
            self.type(text)
        else:
            self.press("Delete")

    def choose(self, name: str, option: str, **how: Any) -> None:
        """Choose an option of a select by typing its first letters."""
        self.to("combobox", name, **how)
        self.type(option)

    def radio(self, name: str, first: str | None = None) -> None:
        """Choose a radio button: Tab reaches the selected one of its group, arrow keys choose
        another."""
        if first is not None:
            self.to("radio", first)
        target = self.page.get_by_role("radio", name=name)
        for _ in range(ARROWS_MAX):
            if target.evaluate(HAS_FOCUS):
                assert target.is_checked()
                return
            self.press("ArrowDown")
        raise AssertionError(f"no arrow comes to {name!r}")

    def tree(self, name: str) -> None:
        """Tab to the tree, whose focusable row must have this name."""
        self._tab_to(self.page.locator('#tree [role=treeitem][tabindex="0"]'), "the tree")
        expect(self.page.locator("#tree :focus")).to_contain_text(name)

    def unfold(self, text: str) -> None:
        """Open the `details` element with this summary."""
        self._tab_to(self.page.locator("summary", has_text=text).first, text)
        self.press("Enter")

    def menu(self, label: str) -> None:
        """Open the menu with this label."""
        self._tab_to(self.page.locator(f"summary[aria-label^='{label}']"), label)
        self.press("Enter")


@contextmanager
def keyboard_visit(browser: Browser, base: str, state: Any = None) -> Iterator[Keyboard]:
    """Open a page for keyboard use. It has the dark theme, because mouse tests cover the light
    one."""
    options = {"color_scheme": "dark"}
    if state is not None:
        options["storage_state"] = state
    with visit(browser, base, **options) as page_visit:
        page_visit.page.add_init_script(NO_MOUSE)
        # Playwright intercepts file dialogs only some time after the first listener is added, so
        # add one early.
        page_visit.page.on("filechooser", lambda chooser: None)
        yield Keyboard(page_visit)
