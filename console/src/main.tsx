// Starts the console.
import { render } from 'preact';
import { App } from './app';
import * as preload from './preload';
import { start as startRouter } from './router';
import * as cluster from './state/cluster';
import * as live from './state/live';
import { resume } from './state/login';
import { finishSignIn } from './state/sign_in';
import './style.css';

startRouter();
live.start();
cluster.start();
preload.start();
await finishSignIn();
await resume();
render(<App />, document.body);
