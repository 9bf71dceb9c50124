// Sends a visitor back to the address of a session, with access. Nodes redirect here if the visitor has none.

import { useEffect, useState } from 'preact/hooks';
import { read } from '../api/client';
import type { Session } from '../api/types';
import { place } from '../router';
import { linkTo } from '../session/actions';
import { isOperator, user } from '../state/login';
import { ActionButton } from '../ui/action_button';
import { Heading } from '../ui/show';

/** Key for the time of the last attempt in this tab. */
const LAST_ATTEMPT = 'regent.opened.';
/** A visitor who returns sooner may have a browser that refuses the cookie, and would be sent back and forth. */
const LOOP_MS = 3_000;

export function Open() {
  const { query } = place.value;
  const name = query.get('session') ?? '';
  const [question, setQuestion] = useState('');
  const fail = (error: Error) => setQuestion(error.message);
  const key = `${LAST_ATTEMPT}${name}.${query.get('port')}`;
  const enter = async () => {
    const link = await linkTo(name, Number(query.get('port')) || undefined);
    sessionStorage.setItem(key, String(Date.now()));
    // The node accepts only paths of the session.
    location.replace(`${link}&${new URLSearchParams({ path: query.get('path') ?? '/' })}${location.hash}`);
  };
  const start = async () => {
    if (Date.now() - Number(sessionStorage.getItem(key)) < LOOP_MS)
      return setQuestion('Your browser must accept cookies.');
    // Any page can send its visitor here, and operators can open every session.
    const owner = isOperator.value && (await read<Session>(`/sessions/${encodeURIComponent(name)}`)).user;
    if (owner && owner !== user.value?.username) setQuestion(`This session belongs to ${owner}.`);
    else await enter();
  };
  useEffect(() => void start().catch(fail), [name]);
  return (
    <>
      <Heading title={`Opening ${name}`} />
      {question && (
        <p role="status">
          {question} <ActionButton onClick={() => enter().catch(fail)}>Open session</ActionButton>
        </p>
      )}
    </>
  );
}
