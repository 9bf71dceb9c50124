// The parts of the YAML library that the console uses. They form a script of their own, which the first view does not need.
export { parseAllDocuments, stringify } from 'yaml';
