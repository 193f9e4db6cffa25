/** The client of the Pawl sidecar. */
module dev.pawl.client {
  requires com.google.gson;

  exports dev.pawl.client;
}
