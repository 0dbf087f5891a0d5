// Replaces the textarea of a value with a code editor. The form still submits the textarea, which
// is also the fallback without JavaScript.
"use strict";

(() => {
  const field = document.querySelector(".editor textarea");
  if (!field || !globalThis.CodeMirror) return;
  const {
    EditorState,
    EditorView,
    HighlightStyle,
    StreamLanguage,
    bracketMatching,
    defaultKeymap,
    drawSelection,
    foldGutter,
    foldKeymap,
    highlightActiveLine,
    highlightSelectionMatches,
    highlightSpecialChars,
    history,
    historyKeymap,
    indentOnInput,
    json,
    keymap,
    lineNumbers,
    lintGutter,
    linter,
    search,
    searchKeymap,
    syntaxHighlighting,
    tags,
    toml,
    yaml,
  } = CodeMirror;
  const CHECKED_LENGTH_MAX = 500_000;
  const FORMAT_BY_EXTENSION = { json: "json", yaml: "yaml", yml: "yaml", toml: "toml" };
  const LANGUAGES = { json, yaml, toml: () => StreamLanguage.define(toml) };

  // The name of a new key can still change, so its extension is read again for every check.
  const key = document.getElementById("key");
  const format = () =>
    field.form.elements.format.value ||
    (FORMAT_BY_EXTENSION[key?.value.split(".").at(-1).toLowerCase()] ?? "");

  const colours = HighlightStyle.define([
    { tag: [tags.propertyName, tags.definition(tags.propertyName)], color: "var(--accent)" },
    { tag: [tags.string, tags.special(tags.string)], color: "var(--ok)" },
    { tag: [tags.number, tags.bool, tags.null, tags.atom], color: "var(--info)" },
    { tag: [tags.comment, tags.meta], color: "var(--text-3)", fontStyle: "italic" },
    { tag: [tags.keyword, tags.heading], color: "var(--warn)" },
    { tag: tags.invalid, color: "var(--danger)" },
  ]);
  const theme = EditorView.theme({
    "&": {
      backgroundColor: "var(--surface)",
      color: "var(--text)",
      fontSize: "12.5px",
      height: "100%",
    },
    "&.cm-focused": { outline: "none" },
    ".cm-scroller": { fontFamily: "var(--mono)", lineHeight: "1.55" },
    ".cm-content": { caretColor: "var(--text)" },
    ".cm-cursor": { borderLeftColor: "var(--text)" },
    ".cm-gutters": { backgroundColor: "var(--subtle)", color: "var(--text-3)", border: "none" },
    ".cm-activeLine, .cm-activeLineGutter": {
      backgroundColor: "color-mix(in srgb, var(--hover) 60%, transparent)",
    },
    "&.cm-focused > .cm-scroller > .cm-selectionLayer .cm-selectionBackground, .cm-selectionBackground":
      {
        backgroundColor: "color-mix(in srgb, var(--accent) 25%, transparent)",
      },
    ".cm-panels, .cm-tooltip": {
      backgroundColor: "var(--subtle)",
      color: "var(--text)",
      borderColor: "var(--line)",
    },
    ".cm-textfield, .cm-button": {
      backgroundColor: "var(--surface)",
      backgroundImage: "none",
      color: "var(--text)",
      borderColor: "var(--line-strong)",
    },
    ".cm-diagnostic": { fontFamily: "var(--sans)", whiteSpace: "pre-wrap" },
  });

  async function problems(view) {
    const name = format();
    if (!name || view.state.doc.length > CHECKED_LENGTH_MAX) return [];
    const body = new FormData();
    body.set("format", name);
    body.set("value", view.state.doc.toString());
    const headers = { "X-CSRFToken": field.form.elements.csrfmiddlewaretoken.value };
    const response = await fetch(field.form.dataset.check, { method: "POST", body, headers }).catch(
      () => null,
    );
    if (!response?.ok) return []; // it is checked again before it is saved
    const problem = await response.json();
    if (!problem.message) return [];
    const line = view.state.doc.line(Math.min(problem.line, view.state.doc.lines));
    const from = Math.min(line.from + problem.column - 1, line.to);
    const message = `${problem.format}: ${problem.message}`;
    return [{ from, to: Math.min(from + 1, line.to), severity: "error", message }];
  }

  function submit() {
    field.form.querySelector(".btn.primary").click();
    return true;
  }

  const commandOf = (key) => defaultKeymap.find((binding) => binding.key === key).run;
  function indentOrInsert(view) {
    if (!view.state.selection.main.empty) return commandOf("Mod-]")(view);
    view.dispatch(view.state.replaceSelection(/^\t/m.test(field.value) ? "\t" : "  "));
    return true;
  }

  // When Chromium replaces highlighted text, it adds inline styles, which the
  // Content-Security-Policy forbids. So the editor replaces the selection itself.
  function replaceSelection(event, view) {
    if (event.inputType !== "insertText" || !event.data || view.state.selection.main.empty)
      return false;
    view.dispatch(view.state.replaceSelection(event.data), {
      userEvent: "input.type",
      scrollIntoView: true,
    });
    return true;
  }

  const looksLikeJson = () => /^\s*[[{]/.test(field.value);
  const language = LANGUAGES[format()] ?? (looksLikeJson() ? json : null);
  const host = document.createElement("div");
  host.className = "code";
  // Fit the height to the value, within the stylesheet's limits. The user can resize it.
  host.style.height = `${(field.value.split("\n").length + 2) * 20}px`;
  // The Content-Security-Policy allows the editor's styles only in a shadow tree.
  const root = host.attachShadow({ mode: "open" });
  field.after(host);
  // A key that the editor has handled, such as Escape in Find, isn't also a shortcut of the page.
  host.addEventListener("keydown", (event) => {
    if (event.defaultPrevented) event.stopPropagation();
  });
  const view = new EditorView({
    parent: root,
    root,
    state: EditorState.create({
      doc: field.value,
      extensions: [
        lineNumbers(),
        foldGutter(),
        lintGutter(),
        history(),
        drawSelection(),
        highlightSpecialChars(),
        highlightActiveLine(),
        highlightSelectionMatches(),
        indentOnInput(),
        bracketMatching(),
        search({ top: true }),
        EditorView.lineWrapping,
        EditorView.domEventHandlers({ beforeinput: replaceSelection }),
        theme,
        syntaxHighlighting(colours),
        linter(problems, { delay: 500 }),
        EditorView.contentAttributes.of({ "aria-label": "Value", spellcheck: "false" }),
        keymap.of([
          { key: "Mod-Enter", run: submit },
          // Escape closes Find, or else lets the next Tab move the focus.
          { key: "Tab", run: indentOrInsert, shift: commandOf("Mod-[") },
          ...defaultKeymap.filter((binding) => binding.key !== "Escape"),
          ...historyKeymap,
          ...searchKeymap,
          ...foldKeymap,
        ]),
        ...(language ? [language()] : []),
        EditorView.updateListener.of((update) => {
          if (!update.docChanged) return;
          field.value = update.state.doc.toString();
          field.dispatchEvent(new Event("input", { bubbles: true }));
        }),
      ],
    }),
  });
  field.hidden = true;
  const label = document.querySelector(`label[for="${field.id}"]`);
  label.removeAttribute("for");
  label.addEventListener("click", () => view.focus());
  if (field.autofocus) view.focus();

  const tools = document.querySelector(".code-tools");
  tools.hidden = false;
  const indent = tools.querySelector("[data-indent]");
  const showIndent = () => {
    indent.hidden = format() ? format() !== "json" : !looksLikeJson();
  };
  showIndent();
  field.form.addEventListener("input", showIndent);
  const failure = tools.querySelector("[data-not-indented]");
  field.addEventListener("input", () => failure.replaceChildren());
  indent.addEventListener("click", () => {
    try {
      const text = indented(view.state.doc.toString());
      view.dispatch({ changes: { from: 0, to: view.state.doc.length, insert: text } });
    } catch (error) {
      failure.textContent = `Only valid JSON can be formatted. ${error.message}`;
    }
    view.focus();
  });

  // Return `text` as indented JSON, or throw a SyntaxError. Only white space changes, because
  // parsing and serializing would round large numbers.
  function indented(text) {
    const byteOrderMark = text.startsWith("\ufeff") ? "\ufeff" : "";
    JSON.parse(text.slice(byteOrderMark.length));
    const tokens = text.match(/"(?:[^"\\]|\\.)*"|[[\]{},:]|[^\s[\]{},:"]+/g);
    let depth = 0;
    let result = byteOrderMark;
    tokens.forEach((token, position) => {
      const line = () => `\n${"  ".repeat(depth)}`;
      const next = tokens[position + 1];
      if (token === "{" || token === "[") {
        depth += 1;
        result += token + (next === "}" || next === "]" ? "" : line());
      } else if (token === "}" || token === "]") {
        depth -= 1;
        const before = tokens[position - 1];
        result += (before === "{" || before === "[" ? "" : line()) + token;
      } else if (token === ",") result += token + line();
      else result += token === ":" ? ": " : token;
    });
    return `${result}\n`;
  }
})();
