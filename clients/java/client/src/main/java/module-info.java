/** The client of the Pawl sidecar. */
module dev.pawl.client {
  requires com.google.gson;
  requires java.net.http;

  exports dev.pawl.client;
}
