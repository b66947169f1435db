// Keeps the user's token, rights and preferences. The broker checks every request; this only decides what to show.

/** @import { Caller } from "../types.js" */

const TOKEN = "millpond.token";

export const session = {
  /** @type {Caller | null} */
  caller: null,
  isPaused: false,
  /** Whether the broker has shown this token a task. */
  hasTasks: false,
};

/** Names the state of a leased message. Someone who has tasks knows it by their word, on every page. */
export const leasedWord = () => (session.hasTasks ? "Running" : "In flight");

export function storedToken() {
  return sessionStorage.getItem(TOKEN) ?? localStorage.getItem(TOKEN) ?? "";
}

/** @type {(token: string, options: {isRemembered: boolean}) => void} */
export function storeToken(token, { isRemembered }) {
  (isRemembered ? localStorage : sessionStorage).setItem(TOKEN, token);
}

export function forgetToken() {
  sessionStorage.removeItem(TOKEN);
  localStorage.removeItem(TOKEN);
  session.caller = null;
  session.hasTasks = false;
}

/** @param {"theme" | "read-only"} name */
export function preference(name) {
  return localStorage.getItem(`millpond.${name}`) ?? "";
}

/** @type {(name: "theme" | "read-only", value: string) => void} */
export function setPreference(name, value) {
  localStorage.setItem(`millpond.${name}`, value);
}

/**
 * Returns whether the token allows an action on a topic. The topic `*` stands for the whole broker.
 * @param {"read" | "publish" | "consume" | "admin"} action
 * @param {string} topic
 */
export function allows(action, topic) {
  return (session.caller?.allow ?? []).some((scope) => {
    const [granted, topics] = scope.split(":");
    const covers = topics.endsWith("*") ? topic.startsWith(topics.slice(0, -1)) : topic === topics;
    return covers && (granted === action || granted === "admin");
  });
}

/**
 * Returns whether to offer an action that changes something.
 * @type {(action: "publish" | "admin", topic: string) => boolean}
 */
export const offers = (action, topic) => !preference("read-only") && allows(action, topic);

/**
 * Returns whether the token has one of these actions on any topic.
 * @param {string[]} actions
 */
export function hasAny(...actions) {
  return (session.caller?.allow ?? []).some((scope) => actions.includes(scope.split(":")[0]));
}
