// Makes sure that only one account sees what pages keep in sessionStorage, such as the editor's
// drafts. It is deleted when the account signs out, or another account uses the tab. It survives an
// expired session. After a sign-out, the other open tabs go to the sign-in page. This script must run
// before the scripts that read the storage or listen for `beforeunload`.
"use strict";

(() => {
  const OWNER = "keydeck-owner";
  const SIGN_OUTS = "keydeck-sign-outs";
  const { home } = document.documentElement.dataset;
  const SESSION_ENDED = `keydeck-session-ended:${home}`;
  const account = home + document.currentScript.dataset.account;
  const { signInUrl } = document.currentScript.dataset;
  let isLeaving = false;
  // After Sign out, a second attempt to leave means that the user cancelled the first one.
  let unloadsSinceSignOut = Infinity;
  // Each tab has its own sessionStorage. All tabs share this count, so they all notice a sign-out.
  const signOuts = () => Number(localStorage.getItem(SIGN_OUTS));

  function clear() {
    for (const name of Object.keys(sessionStorage))
      if (name.startsWith("keydeck-")) sessionStorage.removeItem(name);
  }

  function claim() {
    const owner = `${account} ${signOuts()}`;
    if (sessionStorage.getItem(OWNER) === owner) return;
    clear();
    sessionStorage.setItem(OWNER, owner);
  }

  function leave() {
    isLeaving = true;
    document.body.style.display = "none"; // the next page may be slow to load
    addEventListener("pagehide", clear); // the user may have typed since the sign-out began
    location.replace(signInUrl);
  }

  claim();
  addEventListener("storage", ({ key }) => (key === SESSION_ENDED ? leave() : claim()));
  addEventListener("beforeunload", (event) => {
    unloadsSinceSignOut += 1;
    if (isLeaving) event.stopImmediatePropagation();
  });
  // Wait for the response. Until the session has ended, the sign-in page redirects to the console.
  addEventListener("pagehide", () => {
    if (unloadsSinceSignOut <= 1) localStorage.setItem(SESSION_ENDED, signOuts());
  });
  document.addEventListener("submit", (event) => {
    if (!event.target.matches("[data-sign-out]")) return;
    localStorage.setItem(SIGN_OUTS, signOuts() + 1);
    claim();
    unloadsSinceSignOut = 0;
  });
})();
