// What the app and its pages exchange.

declare namespace Chat {
  interface Member {
    id: string;
    name: string;
    /** The id of the member who has invited this guest. */
    host?: string;
  }

  interface Room {
    owner: string;
    members: Member[];
    /** The number of the last message. */
    count: number;
    /** Rises with each removal. */
    epoch: number;
  }

  interface RoomList {
    /** Changes when the user joins or leaves a room. */
    stamp: string;
    /** Missing if the caller knows this stamp. */
    rooms?: string[];
  }

  interface Draft {
    /** Chosen by the sender, and the same in each resend. */
    id: string;
    text: string;
    /** The SHA-256 of an attachment. `text` is then its name. */
    file?: string;
  }

  interface Message extends Draft {
    number: number;
    at: number;
    from: Member;
  }
}
