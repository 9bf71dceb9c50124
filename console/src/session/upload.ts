// Sends an archive to a session. Only `XMLHttpRequest` reports the progress of an upload in all browsers.
import { ApiProblem, parseJson, token } from '../api/client';
import { nodes } from '../api/nodes';
import type { Problem } from '../api/types';

const BROKEN = 'The upload broke off. Check the folder, and try again.';

/** Extracts the archive into an absolute folder. The session gets no file until the whole archive has arrived. */
export function upload(
  session: string,
  folder: string,
  archive: Blob,
  signal: AbortSignal,
  onProgress: (sentBytes: number) => void,
): Promise<void> {
  return new Promise((resolve, reject) => {
    signal.throwIfAborted();
    const call = new XMLHttpRequest();
    const query = new URLSearchParams({ path: folder });
    call.open('PUT', `${nodes.current.value}/api/v1/sessions/${session}/files?${query}`);
    call.setRequestHeader('authorization', `Bearer ${token.value}`);
    call.upload.onprogress = (event) => onProgress(event.loaded);
    call.onload = () => (call.status < 300 ? resolve() : reject(errorOf(call)));
    call.onerror = () => reject(new Error(BROKEN));
    call.onabort = () => reject(signal.reason);
    signal.addEventListener('abort', () => call.abort(), { once: true });
    call.send(archive);
  });
}

function errorOf(call: XMLHttpRequest): Error {
  const isProblem = call.getResponseHeader('content-type')?.includes('problem+json');
  if (isProblem) return new ApiProblem(parseJson<Problem>(call.responseText));
  return new Error(`A proxy between this page and the cluster answered ${call.status}. ${BROKEN}`);
}
