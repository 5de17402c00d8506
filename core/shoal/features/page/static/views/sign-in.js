// Asks for a token if the node needs one.

import { get, session } from "../api.js";
import { h } from "../dom.js";
import { field, form } from "../forms.js";
import { heading, hint, warning } from "../widgets.js";

/** Return the response of /v1/access, after asking for a valid token if necessary. */
export async function signIn(parent) {
	if (session.token || !("needsToken" in document.body.dataset)) {
		try {
			return await get("v1/access");
		} catch (error) {
			if (error.fields?.code !== "unauthorized") throw error;
		}
	}
	return new Promise((resolve) => {
		parent.replaceChildren(tokenForm(resolve));
		parent.querySelector("input").focus();
	});
}

function tokenForm(accepted) {
	async function submit({ token }) {
		if (!/^[!-~]+$/.test(token.trim()))
			throw new Error("That is not a token. Copy it again, without the text around it.");
		session.token = token.trim();
		accepted(await get("v1/access"));
		sessionStorage.setItem("token", session.token);
		sessionStorage.removeItem("signed-out");
	}
	const reason = sessionStorage.getItem("signed-out");
	return h(
		"div",
		{ class: "card narrow" },
		heading("Sign in"),
		reason && warning(reason),
		form(
			field("Token", "token", {
				type: "password",
				required: true,
				autocomplete: "current-password",
				help: "It is kept until you close this tab.",
			}),
			"Sign in",
			submit,
		),
		hint(
			"For a flashed card, it is in the file that `shoal flash` named. Otherwise make one on the board with `shoal tokens create --role read`.",
		),
	);
}
