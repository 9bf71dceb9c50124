// Creates sessions, for the tiles of the catalogue and for the form.
import { ApiProblem, send } from '../api/client';
import type { Session } from '../api/types';
import { user } from '../state/login';

/**
 * Creates a session, if possible under the name `USER-TEMPLATE`. A workspace that is created again then keeps its addresses, under
 * which the browser has stored unsaved text.
 */
export async function createWithUsualName(template: string, body: object = {}): Promise<Session> {
  const login = user.value?.username ?? '';
  const name = `${login.split('@')[0]}-${template}`.toLowerCase().replace(/[^a-z0-9]+/g, '-');
  try {
    return await send<Session>('POST', '/sessions', { ...body, template, name });
  } catch (error) {
    const mayBeTheName = error instanceof ApiProblem && ['session_exists', 'invalid_request'].includes(error.code);
    if (!mayBeTheName) throw error;
    return send<Session>('POST', '/sessions', { ...body, template });
  }
}
